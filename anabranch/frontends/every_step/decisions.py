"""Keeps the workers' learning rates equal, although a script may set them from what it has measured itself."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import wraps
from typing import Any

from torch.optim.lr_scheduler import ReduceLROnPlateau

from anabranch.frontends.every_step.catching_up import CatchUp
from anabranch.job.facts import JobFacts
from anabranch.job.optimizer.rates import MAX_GROUPS, TOLERANCE
from anabranch.workers.common.patching import replace

INTERVAL = 64  # The rates are compared after so many batches, and after each pause.
PEAK_TOLERANCE = 0.01  # Rates may differ by this share of the highest, since a skipped step shifts a schedule.
MAX_UNANSWERED = 8
PLATEAU_WAIT_S = 5.0  # A worker that has missed batches waits so long for the value of one that has not.


def share_plateau_metrics(
    facts: JobFacts, is_ours: Callable[[Any], bool], catch_up: CatchUp, stack: ExitStack
) -> None:
    """Give the plateau schedulers of all workers the value that the first training worker has got."""
    step = ReduceLROnPlateau.step
    calls = 0
    missed_batches = catch_up.missed_batches

    @wraps(step)
    def agreed_step(scheduler: ReduceLROnPlateau, metrics: Any, *args: Any, **named: Any) -> None:
        nonlocal calls, missed_batches
        if is_ours(scheduler.optimizer):
            calls += 1
            key = f"plateau 0, call {calls}"
            if catch_up.missed_batches > missed_batches:  # A spare's training loss is that of one repeated batch.
                missed_batches = catch_up.missed_batches
                facts.awaited(key, PLATEAU_WAIT_S)
            metrics = facts.agree(key, float(metrics))
        step(scheduler, metrics, *args, **named)

    replace(stack, ReduceLROnPlateau, "step", agreed_step)


class RateCheck:
    """Compares this worker's rates with those of the lead worker, without waiting for the run."""

    def __init__(self, facts: JobFacts) -> None:
        self._facts = facts
        self._interval = -1  # the last one with a sample
        self._peak = 0.0
        self._unanswered: dict[int, list[float]] = {}

    def is_due(self, position: int) -> bool:
        return position // INTERVAL != self._interval

    def sample(self, position: int, rates: list[Any], *, is_lead: bool) -> None:
        self._interval = position // INTERVAL
        numbers = [float(rate) for rate in rates[:MAX_GROUPS] if rate is not None]
        self._peak = max([self._peak, *numbers])
        if is_lead:
            self._facts.propose(f"rates at batch {position}", numbers)
            return
        self._unanswered[position] = numbers
        if len(self._unanswered) > MAX_UNANSWERED:
            del self._unanswered[min(self._unanswered)]

    def difference(self) -> str:
        """Describe a rate that is not the lead worker's, or return ""."""
        for position in list(self._unanswered):
            theirs = self._facts.known(f"rates at batch {position}")
            if theirs is None:
                continue
            for own, other in zip(self._unanswered.pop(position), theirs, strict=False):
                if abs(own - other) > TOLERANCE * max(own, other) + PEAK_TOLERANCE * self._peak:
                    return (
                        f"its learning rate at batch {position:,} is {own:.3g}, and that of the lead worker "
                        f"is {other:.3g}"
                    )
        return ""
