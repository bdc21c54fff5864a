"""Keeps the workers' learning rates equal, although a script may set them from what it has measured itself."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import wraps
from typing import Any

from torch.optim.lr_scheduler import ReduceLROnPlateau

from anabranch.job.facts import JobFacts
from anabranch.job.optimizer.rates import MAX_GROUPS, TOLERANCE
from anabranch.workers.common.patching import replace

INTERVAL = 64  # batches between two comparisons, apart from the one after each pause
PEAK_TOLERANCE = 0.01  # of the highest rate. A skipped step shifts a schedule, whose last rates are close to zero.
MAX_UNANSWERED = 8


def share_plateau_metrics(facts: JobFacts, is_ours: Callable[[Any], bool], stack: ExitStack) -> None:
    """Give the plateau schedulers of all workers the value that the first of them has got."""
    step = ReduceLROnPlateau.step
    calls = 0

    @wraps(step)
    def agreed_step(scheduler: ReduceLROnPlateau, metrics: Any, *args: Any, **named: Any) -> None:
        nonlocal calls
        if is_ours(scheduler.optimizer):
            calls += 1
            metrics = facts.agree(f"plateau 0, call {calls}", float(metrics))
        step(scheduler, metrics, *args, **named)

    replace(stack, ReduceLROnPlateau, "step", agreed_step)


class RateCheck:
    """Compares this worker's rates with those of the worker that decides, without waiting for the run."""

    def __init__(self, facts: JobFacts) -> None:
        self._facts = facts
        self._interval = -1  # the last one with a sample
        self._peak = 0.0
        self._unanswered: dict[int, list[float]] = {}

    def is_due(self, position: int) -> bool:
        return position // INTERVAL != self._interval

    def sample(self, position: int, rates: list[Any], *, decides: bool) -> None:
        self._interval = position // INTERVAL
        numbers = [float(rate) for rate in rates[:MAX_GROUPS] if rate is not None]
        self._peak = max([self._peak, *numbers])
        if decides:
            self._facts.propose(f"rates at batch {position}", numbers)
            return
        self._unanswered[position] = numbers
        if len(self._unanswered) > MAX_UNANSWERED:
            del self._unanswered[min(self._unanswered)]

    def difference(self) -> str:
        """Describe a rate that is not the decider's, or return ""."""
        for position in list(self._unanswered):
            theirs = self._facts.known(f"rates at batch {position}")
            if theirs is None:
                continue
            for own, other in zip(self._unanswered.pop(position), theirs, strict=False):
                if abs(own - other) > TOLERANCE * max(own, other) + PEAK_TOLERANCE * self._peak:
                    return (
                        f"its learning rate at batch {position:,} is {own:.3g}, and that of the worker that decides "
                        f"is {other:.3g}"
                    )
        return ""
