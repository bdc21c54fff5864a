"""Timers for the core's drivers. Setting a timer again replaces it."""

from __future__ import annotations

from anabranch.orchestrator.core.events import TimerFired
from anabranch.orchestrator.core.instructions import SetTimer


class Timers:
    """The decision core's pending timers. A driver calls `set`, waits until `next_at`, and feeds it `pop_due`."""

    def __init__(self) -> None:
        self._due: dict[tuple[str, int], tuple[float, TimerFired]] = {}

    def set(self, order: SetTimer, now: float) -> None:
        self._due[order.name, order.round] = (now + order.after_s, TimerFired(order.name, order.round))

    @property
    def next_at(self) -> float | None:
        return min((at for at, _ in self._due.values()), default=None)

    def pop_due(self, now: float) -> list[TimerFired]:
        due = sorted((at, key) for key, (at, _) in self._due.items() if at <= now)
        return [self._due.pop(key)[1] for _, key in due]
