"""Predicts which fragments will be called next, from the round-robin order and spacing of past calls."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable

from anabranch.queue.protocol import messages

SPACING_FACTOR = 0.25  # smoothing factor of the time between calls
LONG_STEP_SHARE = 0.5  # fraction of that time; shorter steps answer soon enough at their boundaries
EARLY_CALL_SHARE = 0.25  # fraction of that time by which a call may come early
SINGLE_CALL_SHARE = 1.25  # multiple of that time; shorter steps rarely get a second call
STEPS_KEPT = 4


class CallForecast:
    """Predicts which fragments the synchronizer will ask for next, from its past calls to any worker."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._newest_round = 0
        self._called_at: float | None = None
        self._spacing_s: float | None = None
        self._next_fragment = 0
        self._calls = 0  # since the last boundary
        self._per_step = deque[int](maxlen=STEPS_KEPT)

    def receive(self, call: messages.Call) -> None:
        """Record a call, ignoring repeats."""
        if call.round <= self._newest_round:
            return
        now = self._clock()
        self._newest_round = call.round
        if self._called_at is not None:
            spacing = now - self._called_at
            old = self._spacing_s
            if old is None:
                self._spacing_s = spacing
            else:
                self._spacing_s = old + SPACING_FACTOR * (spacing - old)
        self._called_at = now
        self._next_fragment = call.fragment + 1
        self._calls += 1

    def boundary(self, *, missed: bool) -> None:
        """Count a step's calls. If one `missed` its prepared update, it may have held up as many again."""
        self._per_step.append(self._calls * (2 if missed else 1))
        self._calls = 0

    @property
    def spacing_s(self) -> float:
        """The recent time between calls, which grows once they stop. It is infinite before the second call."""
        if self._called_at is None or self._spacing_s is None:
            return math.inf
        return max(self._spacing_s, self._clock() - self._called_at)

    def due(self, step_s: float, count: int, *, is_awaited: bool = False) -> list[int]:
        """Return the fragments likely to be called during the next step. Short steps need no forecast.

        If the worker `is_awaited`, an unprepared update only delays a round, and a needless one costs training time.
        """
        if self._called_at is None or self._spacing_s is None or step_s <= LONG_STEP_SHARE * self._spacing_s:
            return []
        spacing_s = max(self._spacing_s, 1e-6)
        calls = (self._clock() + step_s - self._called_at) / spacing_s + EARLY_CALL_SHARE  # since the last one
        due = min(count, int(calls), math.ceil(step_s / spacing_s) + 1)  # calls may stop, as in a pause
        # With a small H, calls come in bursts, and their spacing overestimates how many are due.
        if len(self._per_step) == STEPS_KEPT:
            due = min(due, max(self._per_step) + 1)
        if is_awaited and step_s < SINGLE_CALL_SHARE * spacing_s:
            due = min(due, 1)
        return [(self._next_fragment + offset) % count for offset in range(due)]
