"""Measures a worker's speed, and the smallest part of a micro-batch that is still worth training.

A GPU hardly gets faster below some batch size. The run discounts an oversized batch by its square root
(`orchestrator/planning/stride.py`), so doubling a step pays whenever it takes less than √2 times as long. Trials
alternate two sizes to find out. They are repeated, because other programs on the machine can change the answer.

Step times are noisy, and a size that is wrongly too large costs quality, while one that is too small costs only time.
So a trial is a sequential sign test on pairs of neighboring steps, and the larger size has to prove itself.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from functools import lru_cache
from statistics import median

from anabranch.queue.protocol.messages import Capacity
from anabranch.workers.member.steps.shapes import Shapes
from anabranch.workers.member.steps.step_cost import StepCost

LARGE_LEAD = 5  # pairs by which the larger size must be ahead to win a trial
SMALL_LEAD = 3  # likewise for the smaller size
MAX_PAIRS = 20  # An undecided trial keeps the smaller size.
FLAT_TIME_POWER = (
    0.35  # The larger size wins if the time grows by less than this power of the size. 0.5 would be a tie.
)
DECISIVE_FACTOR = 1.8  # A pair that exceeds that growth by this factor earns the small size its whole lead.
UNTESTED_SHARE = 0.8  # A part below this share of the smallest size so far begins a trial.
REPEAT_STEPS = 64
REPEAT_FACTOR = 4
MAX_ENLARGED_STEPS = 512  # A larger size must prove itself again after so many steps.
MAX_TRIAL_RATIO = 4  # ratio of a trial's sizes. Up to it, a known shape is preferred to a new one.
WINDOW = 32  # steps that give the speed
MEASURE_S = 0.25  # of training between two evaluations of a full window
OUTLIER_FACTOR = 4.0  # A step that takes this many times the usual is an outlier.
MAX_OUTLIERS = 2  # So many of those are left out of the window.

_capacity = lru_cache(maxsize=1)(Capacity)  # Most steps change nothing, and validating a message takes time.


@dataclass
class _BatchSizeTrial:
    small: int
    large: int
    rising: bool
    ratios: list[float] = field(default_factory=list)  # how much longer the larger step of each pair took
    small_s: float = 0.0  # of the step that begins a pair. A slow spell affects both of its steps.


class StepSizes:
    """Measures a worker's speed and its smallest efficient step. Sizes are items per step, summed over its ranks."""

    def __init__(self, least: int, most: int, grain: int, micro: int) -> None:
        """`least` is the smallest safe step. Sizes up to `micro` are tried; `micro = least` turns trials off."""
        self._safe = least
        self._least = least
        self._most = most
        self._grain = grain
        self.micro = micro
        self.shapes = Shapes(least, grain, micro)
        self._trial: _BatchSizeTrial | None = None
        self._tested = micro
        self._last = micro
        self._steps = 0
        self._repeat_at = REPEAT_STEPS
        self._cost = StepCost()
        self._window: deque[tuple[int, float]] = deque(maxlen=WINDOW)
        self.items_per_s = 0.0
        self._mean_size = 0.0
        self._unmeasured_s = 0.0
        self.noise = 0.0  # as in `Capacity`, and set by the owner

    @property
    def capacity(self) -> Capacity:
        rate = self.items_per_s
        alone = rate
        if rate and (size := self._mean_size) < self.micro:
            alone = self.micro / self._cost.rescale(size / rate, size, self.micro)
        least = next(self.shapes.available(self._least))
        return _capacity(
            least=least, most=self._most, grain=self._grain, items_per_s=rate, alone_per_s=alone, noise=self.noise
        )

    @property
    def is_comparing(self) -> bool:
        return self._trial is not None

    def keep_whole(self) -> None:
        """Divide no further micro-batch."""
        self._safe = self.micro
        self._least = self.micro
        self._grain = self.micro
        self.shapes = Shapes(self.micro, self.micro, self.micro)
        self._trial = None

    def keep_steps_whole(self) -> bool:
        """Divide no further step. Returns whether any could be divided until now."""
        was_divisible = self._safe < self._most
        if was_divisible:
            self.micro = self._most
            self.keep_whole()
        return was_divisible

    def next(self, part: int, room: int | None = None) -> int:
        """Return the size of the next step, given the `part` that the run has assigned, and the items that are left
        of the script's current micro-batch."""
        size = self.shapes.size_for(max(part, self._least), self._least)
        trial = self._trial
        if trial is not None and size != (trial.small if trial.rising else trial.large):
            self._trial = None
        if self._trial is None and self._steps:
            self._trial = self._due_trial(size)
        trial = self._trial
        if trial is not None:
            size = trial.large if self._last == trial.small else trial.small
        self._last = size if room is None else self.shapes.piece(size, room)
        return self._last

    def _due_trial(self, size: int) -> _BatchSizeTrial | None:
        repeat = self._steps >= self._repeat_at
        if repeat and self._tested < size == self._least:
            smaller = [shape for shape in self.shapes.known if shape < UNTESTED_SHARE * size]
            if not smaller:
                return None
            return _BatchSizeTrial(max(smaller), size, rising=False)
        if repeat or size < UNTESTED_SHARE * self._tested:
            return self._rising_trial(size)
        return None

    def _rising_trial(self, small: int) -> _BatchSizeTrial | None:
        larger = [
            shape for shape in self.shapes.available() if small / UNTESTED_SHARE < shape <= MAX_TRIAL_RATIO * small
        ]
        if not larger:
            return None
        large = min(larger, key=lambda shape: (shape not in self.shapes.known, abs(shape - 2 * small)))
        self.shapes.add(large)
        return _BatchSizeTrial(small, large, rising=True)

    def record(self, size: int, seconds: float) -> None:
        """Take in the duration of a step with `size` items, for the speed and for a running trial of two sizes."""
        self._steps += 1
        if not self._cost.accept(min(size, self.micro), seconds):
            return
        self._window.append((size, seconds))
        self._unmeasured_s += seconds
        if len(self._window) < WINDOW or self._unmeasured_s >= MEASURE_S:
            self._measure()
        trial = self._trial
        if trial is None:
            return
        if size == trial.small:
            trial.small_s = seconds
        elif size == trial.large and trial.small_s:
            trial.ratios.append(seconds / trial.small_s)
            trial.small_s = 0.0
            flat = (trial.large / trial.small) ** FLAT_TIME_POWER
            lead = sum(_lead_of(ratio, flat) for ratio in trial.ratios)
            if not -SMALL_LEAD < lead < LARGE_LEAD or len(trial.ratios) >= MAX_PAIRS:
                self._decide(trial, median(trial.ratios), is_flat=lead >= LARGE_LEAD)

    def _measure(self) -> None:
        """Scripts also compile for reasons that a worker cannot see, such as a new sequence length."""
        steps = sorted((seconds / size, size, seconds) for size, seconds in self._window)
        longest = OUTLIER_FACTOR * steps[(len(steps) - 1) // 2][0]
        steps[-MAX_OUTLIERS:] = [step for step in steps[-MAX_OUTLIERS:] if step[0] <= longest]
        _, sizes, times = zip(*steps, strict=True)
        self.items_per_s = sum(sizes) / sum(times)
        self._mean_size = sum(sizes) / len(sizes)
        self._unmeasured_s = 0.0

    def _decide(self, trial: _BatchSizeTrial, slower: float, *, is_flat: bool) -> None:
        small = trial.small
        large = trial.large
        self._cost.fit(small, large, slower)
        self._trial = None
        self._tested = min(self._tested, small)
        self._repeat_at = REPEAT_STEPS + REPEAT_FACTOR * self._steps
        if is_flat:
            self._least = large
            self._trial = self._rising_trial(large) if trial.rising else None
        elif not trial.rising:
            self._least = self._safe
            self._tested = small
        if self._least > self._safe:
            self._repeat_at = min(self._repeat_at, self._steps + MAX_ENLARGED_STEPS)


def _lead_of(ratio: float, flat: float) -> int:
    """Return what a pair of steps adds to the larger size's lead. Up to the ratio `flat`, that size is better."""
    if ratio < flat:
        return 1
    if ratio < DECISIVE_FACTOR * flat:
        return -1
    return -SMALL_LEAD
