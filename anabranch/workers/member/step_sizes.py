"""Measures a worker's speed, and the smallest part of a micro-batch that is still worth training.

A GPU hardly gets faster below some batch size. The run discounts an oversized batch by its square root
(`orchestrator/core/job/division.py`), so doubling a step pays whenever it takes less than √2 times as long. Trials
alternate two sizes to find out, and are repeated ever more rarely.

Step times are noisy, and a size that is wrongly too large costs quality, while one that is too small costs only time.
So a trial is a sequential sign test on pairs of neighboring steps, and the larger size has to prove itself.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from statistics import median

from anabranch.queue.protocol.messages import Capacity

LARGE_LEAD, SMALL_LEAD = 5, 3  # pairs by which a size must be ahead of the other to win a trial
MOST_PAIRS = 20  # An undecided trial keeps the smaller size.
FLAT = 0.35  # The larger size wins if the time grows by less than this power of the size. 0.5 would be a tie.
UNTESTED = 0.8  # A part below this share of the smallest size so far begins a trial.
REPEAT_STEPS, REPEAT_FACTOR = 64, 4
MEMORY = 0.95  # weight of the earlier steps in the speed


@dataclass
class _Trial:
    small: int
    large: int
    rising: bool
    seconds: dict[int, list[float]] = field(default_factory=dict)  # by size
    planned: int = 0

    def ratios(self) -> list[float]:
        """Return how much longer the larger step took in each pair. A slow spell affects both steps of a pair."""
        small, large = (self.seconds.get(size, ()) for size in (self.small, self.large))
        return [longer / shorter for shorter, longer in zip(small, large, strict=False)]


class StepSizes:
    """All sizes are items per optimizer step, summed over the worker's ranks."""

    def __init__(self, least: int, most: int, grain: int, micro: int) -> None:
        """`least` is the smallest safe step. Sizes up to `micro` are tried; `micro = least` turns trials off."""
        self._safe = self._least = least
        self._most, self._grain, self._micro = most, grain, micro
        self._trial: _Trial | None = None
        self._tested = micro
        self._steps, self._repeat_at = 0, REPEAT_STEPS
        self._items = self._seconds = self._weight = 0.0
        self._overhead = 0.0  # a step's fixed time, in items

    @property
    def capacity(self) -> Capacity:
        rate = alone = self._items / self._seconds if self._seconds else 0.0
        if rate and (size := self._items / self._weight) < self._micro:
            alone = rate * self._micro / size * (self._overhead + size) / (self._overhead + self._micro)
        return Capacity(least=self._least, most=self._most, grain=self._grain, items_per_s=rate, alone_per_s=alone)

    def next(self, part: int) -> int:
        """Return the size of the next step, given the `part` that the run has assigned."""
        part = max(part, self._least)
        if self._trial is None and self._steps:
            self._trial = self._due_trial(part)
        if (trial := self._trial) is None or part > trial.large:
            self._trial = None
            return part
        trial.planned += 1
        return trial.small if trial.planned % 2 else trial.large

    def _due_trial(self, part: int) -> _Trial | None:
        repeat = self._steps >= self._repeat_at
        if repeat and self._safe < part == self._least:
            return _Trial(max(self._safe, part // 2 // self._grain * self._grain), part, rising=False)
        if part < UNTESTED * self._tested or (repeat and part < UNTESTED * self._micro):
            return _Trial(part, min(2 * part, self._micro), rising=True)
        return None

    def record(self, size: int, seconds: float) -> None:
        self._steps += 1
        if self._steps == 1 or seconds <= 0:  # The first step allocates memory, and may compile the model.
            return
        self._items = MEMORY * self._items + size
        self._seconds = MEMORY * self._seconds + seconds
        self._weight = MEMORY * self._weight + 1
        if (trial := self._trial) is not None:
            trial.seconds.setdefault(size, []).append(seconds)
            ratios, flat = trial.ratios(), (trial.large / trial.small) ** FLAT
            lead = sum(1 if ratio < flat else -1 for ratio in ratios)
            if not -SMALL_LEAD < lead < LARGE_LEAD or len(ratios) >= MOST_PAIRS:
                self._decide(trial, median(ratios), is_flat=lead >= LARGE_LEAD)

    def _decide(self, trial: _Trial, slower: float, *, is_flat: bool) -> None:
        small, large = trial.small, trial.large
        self._overhead = max(0.0, large - slower * small) / max(slower - 1, 1e-3)
        self._trial, self._tested = None, min(self._tested, small)
        self._repeat_at = REPEAT_STEPS + REPEAT_FACTOR * self._steps
        if is_flat:
            self._least = large
            if trial.rising and large < self._micro:
                self._trial = _Trial(large, min(2 * large, self._micro), rising=True)
        elif not trial.rising:
            self._least, self._tested = self._safe, small
