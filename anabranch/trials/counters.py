"""Finds a number that a script advances in each call of its loss, and on which that loss depends.

A VAE may raise the weight of a penalty by `self.calls += 1`. Each of three workers makes a third of the calls, so the
weight would reach a third of its value. The same holds for a global variable, and for the count by which a collator
follows a curriculum. A counter for a log does no harm, so the trial moves each one far ahead and computes again.
Code that cannot be tried is watched in its first steps instead.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from types import CellType
from typing import Any, NamedTuple

import torch

from anabranch.inspection.captured_values import CapturedValues
from anabranch.inspection.computed_names import advanced_names
from anabranch.inspection.source_code import SourceCode
from anabranch.trials.fixed_noise import training_without_dropout
from anabranch.trials.independence import TOLERANCE
from anabranch.trials.probe import HasOutput, can_probe, without_trace
from anabranch.workers.common.compilation import without_compilation
from anabranch.workers.sampling.examples import leaves

log = logging.getLogger("anabranch.worker")

CALLS_AHEAD = 1_000_003  # Any warm-up has ended by then, and as a prime it is due for no periodic action.
MAX_LIST_ITEMS = 4  # A short list may stand in for a variable, as in `calls = [0]`.
MAX_TABLE_ITEMS = 4096  # A larger dictionary is data.
WATCHED_STEPS = 2  # The first may only create the variable.


class _Number(NamedTuple):
    """A number in a script's state, with a function that replaces it."""

    name: str
    value: float
    assign: Callable[[float], object]


#: By the identity of the object that holds each number, and its key there.
Numbers = dict[tuple[int, object], _Number]


def numbers_in(captured: CapturedValues, *, with_tensors: bool = True) -> Numbers:
    """Read the numbers in the script's variables, attributes and small containers. Tensors wait for their device."""
    found = {}
    for holder in captured.mutable:
        for key, value, assign in _entries(holder):
            name = key if isinstance(key, str) else captured.name_of(holder)
            if type(value) in (int, float):
                found[id(holder), key] = _Number(name, value, assign)
            elif with_tensors and type(value) is torch.Tensor and value.numel() == 1 and not value.is_meta:
                number = value.item()
                found[id(holder), key] = _Number(name, number, partial(_assign_tensor, assign, value))
    return found


def _entries(holder: object) -> Iterator[tuple[object, Any, Callable[[Any], object]]]:
    """Yield each entry of a scope or container as its key, its value and a function that replaces it."""
    if isinstance(holder, dict) and len(holder) <= MAX_TABLE_ITEMS:
        yield from ((key, value, partial(holder.__setitem__, key)) for key, value in list(dict.items(holder)))
    elif isinstance(holder, list) and len(holder) <= MAX_LIST_ITEMS:
        yield from ((index, value, partial(holder.__setitem__, index)) for index, value in enumerate(holder))
    elif isinstance(holder, type):
        yield from ((name, value, partial(setattr, holder, name)) for name, value in vars(holder).items())
    elif isinstance(holder, CellType):
        with suppress(ValueError):  # The variable has no value yet.
            yield None, holder.cell_contents, partial(setattr, holder, "cell_contents")


def _assign_tensor(assign: Callable[[Any], object], like: torch.Tensor, number: float) -> None:
    assign(torch.full_like(like, number))


def changes(before: Numbers, after: Numbers) -> dict[tuple[int, object], float]:
    """Return by how much each number has changed, if it has."""
    differences = {place: after[place].value - before[place].value for place in before if place in after}
    return {
        place: difference for place, difference in differences.items() if difference and math.isfinite(difference)
    }


def counter_in(model: torch.nn.Module, call: Callable[[], Any], captured: CapturedValues) -> str | None:
    """Describe a counter on which the result of a `call` depends, or return "". All effects are undone.

    Returns None if the call cannot be tried.
    """
    if not captured.has_project_code:
        return ""
    if not can_probe(model, captured):
        return None
    trial = _CounterTrial(model, call, captured)
    try:
        usual, counters = trial.find_counters()
        if counters and trial.differs(usual, counters):
            name = next((one for one in counters if trial.differs(usual, [one])), counters[0]).name
            return f"`{name}`" if name else "a variable"
    except (Exception, HasOutput) as error:  # The script's own code may raise anything.
        log.debug("cannot try the counters of the loss: %r", error)
        return None
    return ""


class CounterWatch:
    """Looks for a counter in real steps, for code that cannot be tried. Call `after_step` until it `is_done`.

    Without a trial, nothing shows that a number is harmless. Each one therefore counts that a step changes, and that
    the source computes with.
    """

    def __init__(self, captured: CapturedValues) -> None:
        self._names = advanced_names(SourceCode().trees) if captured.has_project_code else set()
        self._captured = captured
        self._steps = 0
        self._before = numbers_in(captured) if self._names else {}

    @property
    def is_done(self) -> bool:
        return not self._names or self._steps >= WATCHED_STEPS

    def after_step(self) -> str:
        """Describe a counter that this step has advanced, or return ""."""
        self._steps += 1
        now = numbers_in(self._captured) if self._names else {}
        changed = self._names.intersection(now[place].name for place in changes(self._before, now))
        self._before = now
        return f"`{min(changed)}`" if changed else ""


class _CounterTrial(NamedTuple):
    """Makes a call of the script's with some of its numbers moved, and leaves no trace."""

    model: torch.nn.Module
    call: Callable[[], Any]
    captured: CapturedValues

    def find_counters(self) -> tuple[list[float], list[_Number]]:
        """Return the usual result, and each number that a second call changes, with a value far ahead.

        The first call may fill a cache, or give an object its own copy of a class's attribute.
        """
        with without_compilation(), training_without_dropout(self.model), without_trace(self.captured):
            before = numbers_in(self.captured)
            usual = _summary(self.call())
            after = numbers_in(self.captured)
            if after.keys() == before.keys() and not changes(before, after):
                return usual, []
            self.call()
            steps = changes(after, numbers_in(self.captured))
        return usual, [after[at]._replace(value=after[at].value + CALLS_AHEAD * step) for at, step in steps.items()]

    def differs(self, usual: list[float], moved: list[_Number]) -> bool:
        with without_compilation(), training_without_dropout(self.model), without_trace(self.captured):
            for number in moved:
                number.assign(number.value)
            try:
                result = _summary(self.call())
            except LookupError:  # The counter selects an entry of a schedule.
                return True
        return len(result) != len(usual) or any(
            math.isfinite(before) and not math.isclose(now, before, rel_tol=TOLERANCE)
            for now, before in zip(result, usual, strict=True)
        )


def _summary(result: Any) -> list[float]:
    """Describe a loss, a model's outputs or a batch by the size and the magnitude of each tensor."""
    tensors = [leaf for leaf in leaves(result) if isinstance(leaf, torch.Tensor)]
    return [number for tensor in tensors for number in (tensor.numel(), _magnitude(tensor))]


def _magnitude(tensor: torch.Tensor) -> float:
    """A language model's logits may leave no room for a copy."""
    return float(torch.linalg.vector_norm(tensor if tensor.is_floating_point() else tensor.float(), 1))
