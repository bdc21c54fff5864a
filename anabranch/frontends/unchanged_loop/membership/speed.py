"""Measures how long this worker takes for a batch, and how much of that does not depend on its size."""

from __future__ import annotations

from collections import deque
from statistics import median

from anabranch.workers.member.steps.step_cost import StepCost

WINDOW = 16  # steps that give the speed
MIN_STEPS = 2  # before a speed is known
LONG_PASS_S = 0.5  # With such passes, unequal workers would lose much time on equal shares until then.
MIN_REPETITIONS = 5  # The first ones may lack a record.
COMPARED_SLICES = 12  # The first so many are compared with the whole batches before and among them.
MAX_TIME_SHARE = 0.98  # of a whole batch's time, that a slice is taken to need


class BatchTimes:
    """Estimates the time for any slice of the `batch` items from the steps that this worker has made.

    Attributes:
        batch_s: The present time for a whole batch, or 0 if it is not known.
        comparison: The size of the first slices, and their time as a share of a whole batch's, once that is known.
    """

    def __init__(self, batch: int) -> None:
        self.batch_s = 0.0
        self.comparison: tuple[int, float] | None = None
        self._batch = batch
        self._cost = StepCost()
        self._recent: deque[tuple[int, float]] = deque(maxlen=WINDOW)
        self._repetitions: deque[float] = deque(maxlen=WINDOW)
        self._first: dict[int, deque[float]] = {}  # the times of each size, until the comparison is made

    @property
    def overhead(self) -> float:
        """The part of a step's time that does not depend on its size, in items."""
        return self._cost.overhead

    def record(self, size: int, seconds: float) -> None:
        if not self._cost.accept(size, seconds):
            return
        self._recent.append((size, seconds))
        if self.comparison is None:
            self._compare(size, seconds)
        if len(self._recent) >= MIN_STEPS:
            self.batch_s = median(self._cost.rescale(seconds, size, self._batch) for size, seconds in self._recent)

    def record_passes(self, size: int, times_s: list[float], batches: int) -> None:
        """Take a first speed from the real passes of one long step. The shortest counts, since others may compile."""
        if not self.batch_s and batches >= MIN_STEPS and min(times_s, default=0.0) >= LONG_PASS_S:
            self.batch_s = self._cost.rescale(min(times_s) * len(times_s) / batches, size, self._batch)

    def record_repetition(self, seconds: float) -> None:
        self._repetitions.append(seconds)

    @property
    def repeat_s(self) -> float:
        """The time in which this worker passes through another's batch, or 0 if it is not known."""
        if len(self._repetitions) < MIN_REPETITIONS:
            return 0.0
        return median(self._repetitions)

    def _compare(self, size: int, seconds: float) -> None:
        """Other programs only lengthen a step, so the shortest one of each size counts."""
        times = self._first.setdefault(size, deque(maxlen=COMPARED_SLICES))
        times.append(seconds)
        whole = self._first.get(self._batch)
        if size >= self._batch or not whole or len(times) < MIN_STEPS:
            return
        time_share = min(times) / min(whole)
        self._cost.fit(size, self._batch, 1 / min(MAX_TIME_SHARE, time_share))
        if len(times) == COMPARED_SLICES:
            self.comparison = (size, time_share)

    def seconds(self, size: int) -> float:
        return self._cost.rescale(self.batch_s, self._batch, size)

    def forget(self) -> None:
        """Count as average again, since the machine may have become faster."""
        self._recent.clear()
        self.batch_s = 0.0
