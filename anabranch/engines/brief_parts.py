"""In the brief run of `launch --estimate`, a trainer's only worker times a few steps as if it had partners."""

from __future__ import annotations

import time
from collections import defaultdict
from statistics import median

from anabranch.hook.brief import brief_run
from anabranch.queue.protocol.messages import JobStatus
from anabranch.workers.member.steps.step_cost import StepCost

PHASE_STEPS = 24
PHASE_S = 12.0  # Slow steps end a phase after this time,
MIN_PHASE_STEPS = 3  # but not before so many.
IMAGINED_WORKERS = 4


class BriefPhases:
    """Numbers the phases of the trial run of `launch --estimate`. In the first, the worker trains as if alone."""

    def __init__(self) -> None:
        self.number = 0
        self._steps = 0
        self._began_at = time.monotonic()

    def count_step(self) -> None:
        self._steps += 1
        is_late = time.monotonic() - self._began_at > PHASE_S
        if self._steps >= (MIN_PHASE_STEPS if is_late else PHASE_STEPS):
            self.number += 1
            self._steps = 0
            self._began_at = time.monotonic()


class BriefParts:
    """Gives the only worker of `launch --estimate` a few small steps, to time them as if it had partners.

    The second phase has small steps. Later ones are whole again, and so reach an evaluation sooner.
    """

    def __init__(self) -> None:
        self._phases = BriefPhases()
        self._cost = StepCost()
        self._times_s: dict[int, list[float]] = defaultdict(list)  # by size
        self._latest: tuple[JobStatus, JobStatus] | None = None

    def imagine(self, status: JobStatus | None) -> JobStatus | None:
        """Return the announcement to follow. The worker takes each new object for news."""
        if status is None or self._phases.number != 1:
            return status
        if self._latest is None or self._latest[0] is not status:
            parts = [max(1, part // IMAGINED_WORKERS) for part in status.batches]
            self._latest = (status, status.model_copy(update={"batches": parts}))
        return self._latest[1]

    def record(self, size: int, seconds: float) -> None:
        if self._phases.number > 1 or not self._cost.accept(size, seconds):
            return
        self._phases.count_step()
        self._times_s[size].append(seconds)
        small = min(self._times_s)
        large = max(self._times_s)
        if small < large:
            self._cost.fit(small, large, median(self._times_s[large]) / median(self._times_s[small]))
            brief_run.note(overhead=self._cost.overhead)
