"""Compares the workers' learning rates at sampled steps, without waiting for the run.

A worker's rates depart from the job's if its script changes them on events that only some workers see. The two
comparisons differ in whose rates count as right.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch

from anabranch.engines.facts import JobFacts
from anabranch.errors import UsageError
from anabranch.workers.model.comparison import ALLOW_VARIABLE

log = logging.getLogger("anabranch.worker")

MAX_GROUPS = 32  # Only so many parameter groups are compared.
TOLERANCE = 0.05  # Two rates may differ by this share of the larger one.
MAX_SAMPLES = 256  # A job with a known length is compared at so many steps at most.
INTERVAL = 64  # An unchanged loop is compared after so many batches, and after each pause.
PEAK_TOLERANCE = 0.01  # Its rates may also differ by this share of the highest, as a skipped step shifts a schedule.
MAX_UNANSWERED = 8  # It keeps so many samples, because the lead worker may never sample the same batches.
MAX_SHIFT = 256  # Its schedule may be so many skipped steps away from the lead worker's.


class _Samples:
    """Keeps samples of this worker's learning rates until another worker's arrive for comparison."""

    def __init__(self, facts: JobFacts, prefix: str, capacity: float = math.inf) -> None:
        self._facts = facts
        self._prefix = prefix
        self._capacity = capacity
        self._unanswered: dict[int, list[float]] = {}

    def key(self, position: int) -> str:
        return f"{self._prefix} {position}"

    def add(self, position: int, rates: list[float]) -> None:
        self._unanswered[position] = rates
        if len(self._unanswered) > self._capacity:
            del self._unanswered[min(self._unanswered)]

    def take_answered(self) -> Iterator[tuple[int, list[float], Any]]:
        """Yield the position, this worker's rates and the run's fact, once for each sample."""
        for position in list(self._unanswered):
            fact = self._facts.known(self.key(position))
            if fact is not None:
                yield position, self._unanswered.pop(position), fact


def _as_floats(rates: list[Any]) -> list[float]:
    """Read the rates that are compared, which waits for the device if they are tensors."""
    return [float(rate) for rate in rates[:MAX_GROUPS] if rate is not None]


def _differing_pair(ours: list[float], theirs: list[float], slack: float = 1e-12) -> tuple[float, float] | None:
    for own, other in zip(ours, theirs, strict=False):
        if abs(own - other) > TOLERANCE * max(abs(own), abs(other)) + slack:
            return own, other
    return None


class RateComparison:
    """Compares the learning rates of a trainer or `share` with the first worker's at that step, on rank 0.

    Of two workers that differ, the one that joined later has missed more, so a `strict` one then stops.
    """

    def __init__(self, facts: JobFacts, steps: int, joined_at: int, *, strict: bool) -> None:
        self._facts = facts
        self._samples = _Samples(facts, "rates at")
        self._interval = math.ceil(steps / MAX_SAMPLES)
        self._joined_at = joined_at
        self._strict = strict
        self._warned = False

    def sample(self, step: int, rates: list[Any]) -> None:
        if rates and step % self._interval == 0 and self._facts.are_shared and not self._warned:
            numbers = _as_floats(rates)
            self._samples.add(step, numbers)
            key = self._samples.key(step)
            if self._facts.known(key) is None:
                self._facts.propose(key, [self._joined_at, numbers])

    def check(self) -> None:
        """Compare the samples that the run has answered. Raises `UsageError`."""
        for step, ours, (their_join, theirs) in self._samples.take_answered():
            pair = _differing_pair(ours, theirs)
            if pair is not None and not self._warned:
                self._report(step, *pair, their_join)

    def _report(self, step: int, own: float, other: float, their_join: int) -> None:
        problem = (
            f"the learning rate at step {step + 1:,} is {own:.3g} here and {other:.3g} on another "
            "worker. Start the same script everywhere, and let it set the rate from the step, the epoch or an "
            "evaluation, not from a worker's own batches or clock"
        )
        if self._strict and their_join <= self._joined_at:
            raise UsageError(f"{problem}. If the difference is intended, set {ALLOW_VARIABLE}=1")
        self._warned = True
        log.warning("%s", problem)


class _Comparison(NamedTuple):
    """This worker's and the lead worker's learning rates at a position. They may be up to `shift` steps apart."""

    position: int
    step: int
    shift: int
    ours: list[float]
    theirs: list[float]


class LeadRateComparison:
    """Compares the learning rates of an unchanged loop with those of its lead worker.

    A script may hold its schedule back when it skips a step, as Accelerate does after an overflow. If the lead worker
    has skipped two steps more, its rate may therefore be any that this worker has within two steps of the position.
    """

    def __init__(self, facts: JobFacts) -> None:
        self._facts = facts
        self._samples = _Samples(facts, "rates at batch", MAX_UNANSWERED)
        self._sampled_interval = -1
        self._peak = 0.0
        self._steps = 0
        self._skipped = 0
        self._history: deque[tuple[int, list[Any]]] = deque(maxlen=4 * MAX_SHIFT)  # the rates of the last steps
        self._counts: dict[int, tuple[int, int]] = {}  # all steps and the skipped ones, at each sample's position
        self._waiting: list[_Comparison] = []  # for the steps after their positions

    def note_step(self, rates: list[Any], skipped: int) -> None:
        self._steps += 1
        self._skipped = skipped
        self._history.append((self._steps, rates[:MAX_GROUPS]))

    def is_due(self, position: int) -> bool:
        return position // INTERVAL != self._sampled_interval

    def sample(self, position: int, rates: list[Any], *, is_lead: bool) -> None:
        self._sampled_interval = position // INTERVAL
        numbers = _as_floats(rates)
        self._peak = max([self._peak, *numbers])
        if is_lead and self._skipped:
            self._facts.propose(f"skipped steps at batch {position}", self._skipped)
        if is_lead:
            self._facts.propose(self._samples.key(position), numbers)
        else:
            self._samples.add(position, numbers)
            self._counts = dict(list(self._counts.items())[-MAX_UNANSWERED:])
            self._counts[position] = (self._steps, self._skipped)

    def difference(self) -> str:
        """Describe a rate that is not the lead worker's, or return ""."""
        for position, ours, theirs in self._samples.take_answered():
            step, skipped = self._counts.get(position, (self._steps, self._skipped))
            their_skipped = self._facts.known(f"skipped steps at batch {position}") or 0
            shift = min(MAX_SHIFT, abs(skipped - their_skipped))
            self._waiting.append(_Comparison(position, step, shift, ours, theirs))
        due = [one for one in self._waiting if one.step + one.shift <= self._steps]
        self._waiting = [one for one in self._waiting if one not in due]
        for comparison in due:
            pair = _differing_pair(comparison.ours, comparison.theirs, PEAK_TOLERANCE * self._peak)
            if pair is not None and not (comparison.shift and self._has_had_their_rates(comparison)):
                own, other = pair
                return (
                    f"its learning rate at batch {comparison.position:,} is {own:.3g}, and that of the lead worker "
                    f"is {other:.3g}"
                )
        return ""

    def _has_had_their_rates(self, comparison: _Comparison) -> bool:
        nearby = [rates for step, rates in self._history if abs(step - comparison.step) <= comparison.shift]
        if any(isinstance(rate, torch.Tensor) for rates in nearby for rate in rates):  # These have no history.
            return True
        slack = PEAK_TOLERANCE * self._peak
        return any(_differing_pair(_as_floats(rates), comparison.theirs, slack) is None for rates in nearby)
