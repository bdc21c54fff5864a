"""Measures how long this worker takes for a batch, and how much of that does not depend on its size."""

from __future__ import annotations

from collections import deque
from statistics import median

WINDOW = 16  # steps that give the speed
MIN_STEPS = 2  # before a speed is known
MIN_REPETITIONS = 5  # The first ones may lack a record.
COMPARED_SLICES = 12  # The first so many are compared with the whole batches before and among them.
MAX_TIME_SHARE = 0.98  # of a whole batch's time, that a slice is taken to need


class BatchTimes:
    """The time for b of the `batch` items is in proportion to `overhead + b`.

    Attributes:
        overhead: In items.
        batch_s: The present time for a whole batch, or 0 if it is not known.
        comparison: The size of the first slices, and their time as a share of a whole batch's, once that is known.
    """

    def __init__(self, batch: int) -> None:
        self.overhead = 0.0
        self.batch_s = 0.0
        self.comparison: tuple[int, float] | None = None
        self._batch = batch
        self._warm: set[int] = set()
        self._recent: deque[tuple[int, float]] = deque(maxlen=WINDOW)
        self._repetitions: deque[float] = deque(maxlen=WINDOW)
        self._first: dict[int, deque[float]] = {}  # the times of each size, until the comparison is made

    def record(self, size: int, seconds: float) -> None:
        if size not in self._warm or seconds <= 0:  # Its first step allocates memory, and may compile the model.
            self._warm.add(size)
            return
        self._recent.append((size, seconds))
        if self.comparison is None:
            self._compare(size, seconds)
        if len(self._recent) >= MIN_STEPS:
            item_s = median(seconds / (self.overhead + size) for size, seconds in self._recent)
            self.batch_s = item_s * (self.overhead + self._batch)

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
        share = min(MAX_TIME_SHARE, time_share)
        self.overhead = max(0.0, (share * self._batch - size) / (1 - share))
        if len(times) == COMPARED_SLICES:
            self.comparison = (size, time_share)

    def seconds(self, size: int) -> float:
        return self.batch_s * (self.overhead + size) / (self.overhead + self._batch)

    def forget(self) -> None:
        """Count as average again, since the machine may have become faster."""
        self._recent.clear()
        self.batch_s = 0.0
