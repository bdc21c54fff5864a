"""The clock for short durations, such as a step or a transfer."""

import time

from anabranch._util.system import IS_WINDOWS


def monotonic() -> float:
    """Return seconds that may be compared only with other results of this function.

    Before Python 3.13, `time.monotonic` ticks every 16 ms on Windows. That is enough for a deadline, but most short
    steps would seem to take no time.
    """
    return time.perf_counter() if IS_WINDOWS else time.monotonic()
