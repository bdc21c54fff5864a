"""Answers the run's request to evaluate a checkpoint, in the training thread.

A member evaluates the global weights that it already holds, so this costs no download. They have the broadcast's
precision, and include any merges between the checkpoint and the member's next step boundary.
"""

from __future__ import annotations

import logging
import math
import operator
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import torch

from anabranch.queue.protocol.messages import LABEL_LIMIT, REASON_LIMIT, SAMPLE_LIMIT, Evaluate, Evaluated
from anabranch.workers.member.client import Client
from anabranch.workers.model.torch_store import TorchStore
from anabranch.workers.session.background import Background

log = logging.getLogger("anabranch.worker")


@dataclass(frozen=True)
class Measures:
    """How to evaluate the model: its held-out `loss`, and optionally a `sample` for a prompt."""

    loss: Callable[[], float]
    sample: Callable[[str], str] | None = None


def quantization_of(model: torch.nn.Module) -> str:
    """Name the quantization of a model's frozen weights, or return "". Only equal ones give comparable losses."""
    if any(type(parameter).__name__ == "Params4bit" for parameter in model.parameters()):
        return "4 bits"
    if any(type(parameter).__name__ == "Int8Params" for parameter in model.parameters()):
        return "8 bits"
    methods = (getattr(module, "quantization_method", None) for module in model.modules())
    return next((str(getattr(method, "value", method))[:LABEL_LIMIT] for method in methods if method), "")


def answer_request(measures: Measures, client: Client, background: Background, store: TorchStore) -> bool:
    """Evaluate if the run has asked and the checkpoint's versions have arrived. Returns whether it did."""
    incarnation = client.current
    if incarnation is None or (request := incarnation.evaluation) is None:
        return False
    if any(map(operator.lt, incarnation.ledger.report()["adopted"], request.versions, strict=False)):
        return False
    incarnation.evaluation = None
    client.vitals.evaluating = True
    background.call_soon(client.progressed)
    with store.global_weights():
        result = _measure(measures, request)
    client.vitals.evaluating = False
    background.call_soon(partial(incarnation.send_result, result))
    return True


def _measure(measures: Measures, request: Evaluate) -> Evaluated:
    """A failure, such as missing evaluation data or exhausted memory, is reported and does not end training."""
    result = partial(Evaluated, incarnation=request.incarnation, tokens=request.tokens)
    try:
        loss = measures.loss()
    except Exception as error:
        log.warning("the checkpoint could not be evaluated: %s", error)
        # The message may quote private data, so it stays on this machine.
        return result(reason=f"{type(error).__name__}; see its log"[:REASON_LIMIT])
    log.info("the checkpoint at %s tokens has a held-out loss of %.4f", f"{request.tokens:,}", loss)
    if not math.isfinite(loss):
        return result(reason=f"its held-out loss is {loss}")
    if request.prompt and measures.sample is not None:
        try:
            return result(loss=loss, prompt=request.prompt, sample=measures.sample(request.prompt)[:SAMPLE_LIMIT])
        except Exception as error:
            log.warning("no sample could be generated for evaluation.prompt: %s", error)
    return result(loss=loss)
