"""Reads a script's schedulers and progress bars, which count towards a total. None of their code is called."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterable
from functools import partial
from typing import Any, NamedTuple

from torch.optim import lr_scheduler

EPOCH_TOLERANCE = 0.1  # A loader's length is only estimated.


class CounterReading(NamedTuple):
    """How far a script's scheduler or progress bar has counted, and its total."""

    done: float
    total: float


def read_schedulers(schedulers: Iterable[lr_scheduler.LRScheduler]) -> dict[int, CounterReading]:
    return _valid({id(one): (vars(one).get("last_epoch"), _total_of(one)) for one in schedulers})


def _total_of(scheduler: lr_scheduler.LRScheduler) -> Any:
    """Milestones and restarts do not count, because scripts keep them when they train for fewer epochs."""
    fields = vars(scheduler)
    if isinstance(scheduler, lr_scheduler.OneCycleLR):
        return fields.get("total_steps")
    if isinstance(scheduler, lr_scheduler.CosineAnnealingLR):
        return fields.get("T_max")
    is_falling = isinstance(scheduler, lr_scheduler.LinearLR) and scheduler.end_factor < scheduler.start_factor
    if is_falling or isinstance(scheduler, lr_scheduler.PolynomialLR):
        return fields.get("total_iters")
    if isinstance(scheduler, lr_scheduler.LambdaLR) and isinstance(scheduler.lr_lambdas[0], partial):
        return scheduler.lr_lambdas[0].keywords.get("num_training_steps")  # as transformers builds them
    return None


def read_bars() -> dict[int, CounterReading] | None:
    """Return None if another thread has just opened or closed a bar."""
    kind = getattr(sys.modules.get("tqdm.std"), "tqdm", None)
    try:
        bars = list(getattr(kind, "_instances", ()))
    except RuntimeError:
        return None
    return _valid({id(bar): (vars(bar).get("n"), vars(bar).get("total")) for bar in bars})


def _valid(readings: dict[int, tuple[Any, Any]]) -> dict[int, CounterReading]:
    return {
        key: CounterReading(*numbers)
        for key, numbers in readings.items()
        if all(isinstance(number, int | float) and abs(number) < math.inf for number in numbers)
    }


def is_one_epoch(batches: float, epoch_batches: int) -> bool:
    return abs(batches - epoch_batches) <= EPOCH_TOLERANCE * epoch_batches + 1


class Countdown:
    """Predicts a loop's end from a scheduler or progress bar, by learning how many batches one count stands for.

    Attributes:
        reading: The latest one.
        unit: The batches of one count, or 0 while that is not known.
    """

    def __init__(self, reading: CounterReading, position: int) -> None:
        self.reading = reading
        self.unit = 0.0
        self._seen = (position, reading.done)
        self._first_change: tuple[int, float] | None = None
        self._changed_at = position

    def is_continued_by(self, reading: CounterReading) -> bool:
        return reading.total == self.reading.total and reading.done >= self.reading.done

    def observe(self, reading: CounterReading, position: int, epoch_batches: int) -> None:
        """One change proves little, since a scheduler may have waited for a warm-up. It counts only for an epoch."""
        if reading != self.reading:
            self.reading = reading
            self._changed_at = position
            if self._first_change is None:
                self._first_change = (position, reading.done)
            else:
                self.unit = self._unit_since(*self._first_change)
        elif self._first_change is not None and not self.unit:
            unit = self._unit_since(*self._seen)
            if is_one_epoch(unit, epoch_batches):
                self.unit = unit

    def _unit_since(self, position: int, done: float) -> float:
        return (self._changed_at - position) / (self.reading.done - done)

    @property
    def end(self) -> float:
        """The position at which it will reach its total, or a past one while its unit is not known."""
        return self._changed_at + self.unit * (self.reading.total - self.reading.done)
