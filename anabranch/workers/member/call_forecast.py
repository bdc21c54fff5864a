"""Which fragments are likely to be called for soon, told by the calls so far: they come one after the other."""

from __future__ import annotations

import math
from collections.abc import Callable

from anabranch.queue.protocol import messages

SPACING_FACTOR = 0.25  # of the moving average of time between calls
LONG_STEP = 0.5  # of that time: a worker with shorter steps answers soon enough at its boundaries
EARLY = 0.25  # of that time: calls may come earlier than expected


class CallForecast:
    """What a member heard of calls, to whomever."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._newest_round = 0
        self._heard_at: float | None = None
        self._spacing_s: float | None = None
        self._next_fragment = 0

    def hear(self, call: messages.Call) -> None:
        """Take a call; the same one may come twice, once we can answer it."""
        if call.round <= self._newest_round:
            return
        now, self._newest_round = self._clock(), call.round
        if self._heard_at is not None:
            spacing = now - self._heard_at
            old = self._spacing_s
            self._spacing_s = spacing if old is None else old + SPACING_FACTOR * (spacing - old)
        self._heard_at = now
        self._next_fragment = call.fragment + 1

    def due(self, step_s: float, count: int) -> list[int]:
        """Of `count` fragments those that are called for within a step of that length. None if it is short: then a
        call is answered soon enough at its end."""
        if self._heard_at is None or self._spacing_s is None or step_s <= LONG_STEP * self._spacing_s:
            return []
        spacing_s = max(self._spacing_s, 1e-6)
        calls = (self._clock() + step_s - self._heard_at) / spacing_s + EARLY  # since the last one
        due = min(count, int(calls), math.ceil(step_s / spacing_s) + 1)  # none may come for long, as in a pause
        return [(self._next_fragment + offset) % count for offset in range(due)]
