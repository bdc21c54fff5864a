"""Measures how long this worker takes for a batch, and how much of that does not depend on its size."""

from __future__ import annotations

from collections import deque
from statistics import median

WINDOW = 16  # steps that give the speed
MIN_STEPS = 3  # of one size, before its time counts
MAX_TIME_SHARE = 0.98  # of a whole batch's time, that a slice is taken to need


class Speed:
    """The time for b of the `batch` items is in proportion to `overhead + b`.

    Attributes:
        overhead: In items. It is measured once, from the first slices and the whole batches among them.
        time_share: The time of those slices, as a share of a whole batch's. It is 0 until it is known.
        batch_s: The present time for a whole batch, or 0 if it is not known.
    """

    def __init__(self, batch: int) -> None:
        self.overhead = 0.0
        self.time_share = 0.0
        self.batch_s = 0.0
        self._batch = batch
        self._warm: set[int] = set()
        self._recent: deque[tuple[int, float]] = deque(maxlen=WINDOW)

    def record(self, size: int, seconds: float) -> None:
        if size not in self._warm or seconds <= 0:  # Its first step allocates memory, and may compile the model.
            self._warm.add(size)
            return
        self._recent.append((size, seconds))
        if not self.time_share and size < self._batch:
            self._measure_overhead(size)
        if len(self._recent) >= MIN_STEPS - 1:
            item_s = median(seconds / (self.overhead + size) for size, seconds in self._recent)
            self.batch_s = item_s * (self.overhead + self._batch)

    def _measure_overhead(self, size: int) -> None:
        sliced = [seconds for other, seconds in self._recent if other == size]
        whole = [seconds for other, seconds in self._recent if other == self._batch]
        if len(sliced) >= MIN_STEPS and whole:
            self.time_share = median(sliced) / median(whole[-MIN_STEPS:])
            share = min(MAX_TIME_SHARE, self.time_share)
            self.overhead = max(0.0, (share * self._batch - size) / (1 - share))

    def seconds(self, size: int) -> float:
        return self.batch_s * (self.overhead + size) / (self.overhead + self._batch)

    def forget(self) -> None:
        """Count as average again, since the machine may have become faster."""
        self._recent.clear()
        self.batch_s = 0.0
