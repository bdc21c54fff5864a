"""Idle time between steps, for duty cycles and inference load. An idle worker still answers calls and adopts."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from anabranch.workers.member.heartbeat import Vitals

YIELD_S = 0.2  # interval between pressure checks while yielding
STALL_FACTOR = 10.0  # a step this many times slower than usual was stalled; the excess earns no idle time
MIN_STALL_S = 60.0  # lower bound of that threshold
STEP_TIME_SMOOTHING = 0.25  # smoothing factor of the average step time
MAX_YIELDED_SHARE = 0.95  # fraction of time; keeps the worker from stalling completely


@dataclass(eq=False, repr=False)
class Rests:
    """Idles a worker between steps, for its duty cycle or to yield to inference on the same machine."""

    duty: float
    vitals: Vitals
    wake: threading.Event
    boundary: Callable[[], bool]  # called whenever `wake` is set; returns whether training continues
    yields: bool
    hurried: bool = False
    _usual_s: float = field(default=0.0, init=False)  # average step time

    def hurry(self) -> None:
        """Stop idling. Can be called from any thread."""
        self.hurried = True
        self.wake.set()

    def rest(self, trained_s: float, *, first: bool) -> None:
        """Idle after a step that took `trained_s`. The `first` step includes warm-up and is not representative."""
        if not first:
            if self._usual_s:
                trained_s = min(trained_s, max(MIN_STALL_S, STALL_FACTOR * self._usual_s))
                self._usual_s += (trained_s - self._usual_s) * STEP_TIME_SMOOTHING
            else:
                self._usual_s = trained_s
        continues = True
        if self.duty != 1.0 and not first:
            continues = self._pause(trained_s * (1.0 / self.duty - 1.0))
        if self.yields and continues:
            self._give_way(trained_s)

    def _pause(self, seconds: float) -> bool:
        """Idle, and return whether training continues."""
        started = time.monotonic()
        continues = True
        while continues and not self.hurried and (left := seconds - (time.monotonic() - started)) > 0:
            if self.wake.wait(left):
                self.wake.clear()
                continues = self.boundary()
        self.vitals.rest_s += time.monotonic() - started
        return continues

    def _give_way(self, trained_s: float) -> None:
        """Idle for a fraction of time equal to the pressure, which is re-read periodically."""
        rested_s = 0.0
        continues = True
        while continues and not self.hurried:
            load = self.vitals.load
            pressure = 0.0
            if load is not None:
                pressure = min(MAX_YIELDED_SHARE, load.pressure or 0.0)
            left = trained_s * pressure / (1.0 - pressure) - rested_s
            if left <= 0:
                break
            continues = self._pause(min(left, YIELD_S))
            rested_s += min(left, YIELD_S)
        self.vitals.yielded_s += rested_s
