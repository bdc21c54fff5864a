"""Serving pressure: one number that estimates how much a synchronization would delay requests."""

from __future__ import annotations

import math
from collections import deque

from anabranch.queue.protocol.messages import Load
from anabranch.serving.readings import Reading

RECENT_S = 15.0  # late requests count for so long
USUAL = 0.1  # background level of link and disk load, which is ignored


class Pressure:
    """Combines a machine's inference load signals p, each from 0 to 1, into one pressure: 1 − Π (1 − p)."""

    def __init__(self, slots: float) -> None:
        self._slots = slots
        self._readings: deque[tuple[float, Reading]] = deque()
        self._total = Load(pressure=None)

    def take(self, reading: Reading, now: float, others: tuple[float, ...] = ()) -> Load:
        """`others`: signals of the machine itself."""
        readings = self._readings
        if readings and reading.requests < readings[-1][1].requests:  # the server was started again
            readings.clear()
        if readings:
            seen_at, before = readings[-1]
        else:
            seen_at = now
            before = reading
        readings.append((now, reading))
        while now - readings[0][0] > RECENT_S:
            readings.popleft()
        first = readings[0][1]
        late = (reading.late - first.late) / max(1, reading.requests - first.requests)
        there = max(reading.running + reading.waiting, _between(before, reading, now - seen_at))
        busy = _weighed(min(1.0, there / self._slots), late)
        beyond = ((share - USUAL) / (1.0 - USUAL) for share in others)
        free = math.prod(1.0 - min(1.0, max(0.0, share)) for share in (busy, reading.cache, *beyond))
        self._total = Load(
            pressure=1.0 - free,
            requests=self._total.requests + reading.requests - before.requests,
            late=self._total.late + max(0, reading.late - before.late),
            latency_s=self._total.latency_s + max(0.0, reading.latency_s - before.latency_s),
        )
        return self._total


def _between(before: Reading, now: Reading, passed_s: float) -> float:
    """Estimate mean concurrency between two polls by Little's law. Gauges miss requests shorter than a poll."""
    if passed_s <= 0:
        return 0.0
    spent_s = min(now.spent_s - before.spent_s, (now.requests - before.requests) * passed_s)
    return max(0.0, spent_s) / passed_s


def _weighed(busy: float, late: float) -> float:
    """Weigh the load: the more answers were late, the more it counts. Without requests there is nothing to hurt."""
    if busy > 0:
        return float(busy ** (1.0 - min(1.0, max(0.0, late))))
    return 0.0
