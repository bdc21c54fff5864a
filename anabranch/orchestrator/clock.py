"""The core's monotonic clock, which pauses while the process cannot read its streams.

A synchronizer that was suspended or disconnected must not blame members for the heartbeats it missed. The clock
advances by at most `LONGEST_STEP_S` per tick, so the backlog is read before any timer fires or any member expires.
"""

from __future__ import annotations

import time
from collections.abc import Callable

LONGEST_STEP_S = 0.5  # a tick comes at least every 0.25 s, so more than this was a stall


class SteadyClock:
    """The synchronizer's monotonic clock: seconds since construction, excluding suspensions and outages."""

    def __init__(self, source: Callable[[], float] = time.monotonic) -> None:
        self.receiving = True  # False: the streams cannot be read
        self._source = source
        self._last = source()
        self._now = 0.0

    @property
    def now(self) -> float:
        return self._now

    def set_receiving(self, receiving: bool) -> None:
        self.receiving = receiving

    def tick(self) -> float:
        reading = self._source()
        if self.receiving:
            self._now += min(max(0.0, reading - self._last), LONGEST_STEP_S)
        self._last = reading
        return self._now
