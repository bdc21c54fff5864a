"""Estimates a loop's final position. The host allows a long job rarer merges, so too high a value harms the model."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from anabranch.frontends.unchanged_loop.length import counters
from anabranch.frontends.unchanged_loop.length.counters import Countdown, CounterReading
from anabranch.frontends.unchanged_loop.length.decay import DecayEnd

MAX_FACTOR = 100  # No estimate exceeds so many times the batches so far, since a total may stand for "forever".
MAX_WEAK_FACTOR = 4  # The same for one pass, which a script may leave, and for a bar of epochs, which may stop early.
ENDLESS_BATCHES = 1e9


class LengthEstimate:
    """Estimates how many batches a script will train: the earliest end that it reveals. It observes each step.

    Attributes:
        expected_batches: The final position, which is the present one if the script reveals nothing.
        revealed_batches: The end of its progress bar or else of its schedule, without any caution, or 0.
    """

    def __init__(self, position: int, epoch_batches: int, schedulers: Callable[[], list[LRScheduler]]) -> None:
        self.expected_batches = max(1, position)
        self.revealed_batches = 0
        self._first_position = position
        self._position = position
        self._epoch_batches = epoch_batches
        self._find_schedulers = schedulers
        self._steps = 0
        self._decay = DecayEnd()
        self._schedulers: dict[int, Countdown] = {}
        self._bars: dict[int, Countdown] = {}

    def observe(self, position: int, rates: list[Any]) -> None:
        """Update the estimate after a step, from the learning rates, the schedulers and the progress bars."""
        if position <= self._position:
            return
        self._position = position
        self._steps += 1
        if rates and isinstance(rates[-1], int | float) and rates[-1] >= 0:  # A tensor would wait for its device.
            self._decay.observe(rates[-1])
        self._schedulers = self._follow(self._schedulers, counters.read_schedulers(self._find_schedulers()))
        readings = counters.read_bars()
        if readings is not None:
            self._bars = self._follow(self._bars, readings)
        scheduled = self._scheduled_end()
        bar = max(filter(self._spans_the_job, self._bars.values()), key=lambda bar: bar.end, default=None)
        self.expected_batches = max(position, int(min(self._cautious_end(scheduled, bar), self._limit(MAX_FACTOR))))
        revealed = (scheduled if bar is None else bar.end) - self._step_batches  # Each count is seen a step late.
        self.revealed_batches = round(revealed) if position <= revealed < ENDLESS_BATCHES else 0

    def _follow(self, known: dict[int, Countdown], readings: dict[int, CounterReading]) -> dict[int, Countdown]:
        countdowns = {}
        for key, reading in readings.items():
            countdown = known.get(key)
            if countdown is None or not countdown.is_continued_by(reading):
                countdown = Countdown(reading, self._position)
            countdown.observe(reading, self._position, self._epoch_batches)
            countdowns[key] = countdown
        return countdowns

    def _cautious_end(self, scheduled: float, bar: Countdown | None) -> float:
        if bar is None:
            return scheduled or min(self._first_position + self._epoch_batches, self._limit(MAX_WEAK_FACTOR))
        if scheduled:
            return min(scheduled, bar.end)
        counts_steps = bar.unit < 2 * self._step_batches
        return bar.end if counts_steps else min(bar.end, self._limit(MAX_WEAK_FACTOR))

    def _scheduled_end(self) -> float:
        """Return 0 if the learning rate points to no end."""
        ends = [countdown.end for countdown in self._schedulers.values() if countdown.end > self._position]
        if not ends and self._decay.steps_left > 0:
            return self._position + self._decay.steps_left * self._step_batches
        return min(ends, default=0.0)

    def _spans_the_job(self, bar: Countdown) -> bool:
        """An inner loop's bar has the length of an epoch, or has begun long after the job."""
        length = bar.unit * bar.reading.total
        if not length or counters.is_one_epoch(length, self._epoch_batches):
            return False
        return bar.end - length < self._first_position + length / 2

    @property
    def _step_batches(self) -> float:
        return (self._position - self._first_position) / self._steps

    def _limit(self, factor: int) -> int:
        return self._first_position + factor * (self._position - self._first_position)
