"""Finds a number that a script advances in each call of its loss, and on which that loss depends.

A VAE may raise the weight of a penalty by `self.calls += 1`. Each of three workers makes a third of the calls, so the
weight would reach a third of its value. A counter for a log does no harm, so the trial moves each one far ahead and
computes the loss again.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch

from anabranch.inspection.captured_values import CapturedValues, is_own_class
from anabranch.trials.fixed_noise import training_without_dropout
from anabranch.trials.independence import TOLERANCE, Examples, LossTrial
from anabranch.trials.probe import HasOutput, can_probe, without_trace
from anabranch.workers.common.compilation import without_compilation

log = logging.getLogger("anabranch.worker")

CALLS_AHEAD = 10**6  # Any warm-up has ended after so many calls.


class _Counter(NamedTuple):
    holder: object
    name: str
    far_value: Any


def counter_in(trial: LossTrial, items: Sequence[Any]) -> str:
    """Name such an attribute of the script's own modules or trainer, or return "". The `items` form a batch."""
    holders = [one for one in (*trial.model.modules(), trial.holds.get("the trainer")) if is_own_class(type(one))]
    if trial.obstacle or not any(map(_numbers_of, holders)):
        return ""
    captured = trial.captured_values()
    if not can_probe(trial.model, captured):
        return ""
    try:
        batch = Examples(trial.loader, items)
        usual, counters = _measure(trial, batch, captured, holders, None)
        for counter in counters:
            moved, _ = _measure(trial, batch, captured, holders, counter)
            if math.isfinite(usual) and not math.isclose(moved, usual, rel_tol=TOLERANCE):
                return f"{type(counter.holder).__name__}.{counter.name}"
    except (Exception, HasOutput) as error:  # The script's own code may raise anything.
        log.debug("cannot try the counters of the loss: %r", error)
    return ""


def _measure(
    trial: LossTrial, batch: Examples, captured: CapturedValues, holders: list[Any], moved: _Counter | None
) -> tuple[float, list[_Counter]]:
    """Return the loss with one counter `moved` ahead, and the numbers that it has changed. All effects are undone."""
    with without_compilation(), training_without_dropout(trial.model), without_trace(captured):
        if moved is not None:
            setattr(moved.holder, moved.name, moved.far_value)
        earlier = list(map(_numbers_of, holders))
        loss = float(trial.loss(batch.collate(slice(None))))
        counters = [
            _Counter(holder, name, getattr(holder, name) + CALLS_AHEAD * (value - before[name]))
            for holder, before in zip(holders, earlier, strict=True)
            for name, value in _numbers_of(holder).items()
            if before.get(name, value) != value
        ]
    return loss, counters


def _numbers_of(holder: object) -> dict[str, float]:
    """Read the numbers and single-element tensors among the attributes of an object and of its own classes."""
    owners = [*filter(is_own_class, reversed(type(holder).__mro__)), holder]
    values = {name: value for owner in owners for name, value in vars(owner).items() if not name.startswith("__")}
    numbers = {name: value for name, value in values.items() if type(value) in (int, float)}
    tensors = {name: value for name, value in values.items() if type(value) is torch.Tensor and value.numel() == 1}
    return numbers | {name: tensor.item() for name, tensor in tensors.items()}
