"""Compares samples of the replicas' models with the lead worker's.

All replicas apply the same gradient, so only their kernels' rounding should set their weights apart. Such replicas
have *drifted*, as have those whose normalization layers have other statistics, and they load the next snapshot.
Any other difference means that the script changes its model in a way that depends on the worker, as by its own loss.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from anabranch.orchestrator.core.lockstep.records import Exchange
from anabranch.queue.protocol.messages import ModelSample

ROUNDING_SHARE = 0.05  # of the way that the weights have moved. Muon computes its steps in bfloat16.
ROUNDING_SPACINGS = 8  # of the weights' own number format
BUFFER_TOLERANCE = 1e-4  # relative, for the order in which a device adds


def divergence(exchange: Exchange, samples: Mapping[int, ModelSample]) -> str:
    """Return how the replicas differ from the first by more than rounding, or "". Notes whether any has drifted."""
    (_, lead), *others = samples.items()
    moved = math.dist(lead.weights, exchange.sample) if len(exchange.sample) == len(lead.weights) else 0.0
    exchange.sample = lead.weights
    for number, sample in others:
        if not math.isclose(sample.buffers, lead.buffers, rel_tol=BUFFER_TOLERANCE):
            return "the model changes a buffer by the examples that it sees, and each worker sees only some"
        if len(sample.weights) != len(lead.weights) or not _is_rounding(exchange, number, sample, lead, moved):
            return "the workers' weights differ by more than rounding, as when a script decides by its own loss"
        if (sample.weights, sample.statistics) != (lead.weights, lead.statistics):
            exchange.has_drifted = True
    return ""


def _is_rounding(exchange: Exchange, number: int, sample: ModelSample, lead: ModelSample, moved: float) -> bool:
    """Whether a replica's distance is small beside the way that the weights have moved since it had none."""
    distance = math.dist(sample.weights, lead.weights)
    path = exchange.paths.get(number)
    if not distance or path is None:  # Nobody knows for how long a returning replica has drifted.
        exchange.paths[number] = distance / ROUNDING_SHARE
        return True
    exchange.paths[number] = path + moved
    spacing = lead.spacing * math.hypot(*lead.weights)
    return distance <= ROUNDING_SHARE * (path + moved) + ROUNDING_SPACINGS * spacing
