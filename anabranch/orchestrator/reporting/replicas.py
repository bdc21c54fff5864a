"""Whether the server's replicas keep up.

The server drops one that is too far behind, and copies everything to it anew: where that happens again and again,
nothing can take over from the server.
"""

from __future__ import annotations

from collections import deque
from typing import Any

from anabranch.orchestrator.core.status import findings as troubles
from anabranch.orchestrator.core.status.findings import Finding

LATELY_S = 900.0
MORE = 2  # full copies than replicas: each may have been attached just now, and one of them started again


class Replicas:
    """Counts how often the server copied everything to a replica lately."""

    def __init__(self) -> None:
        self.trouble: Finding | None = None
        self._counted: int | None = None
        self._copies = deque[float]()  # when they began

    @property
    def looked(self) -> bool:
        return self._counted is not None

    def look(self, info: dict[str, Any], now: float) -> None:
        """`info`: its sections `stats` and `replication`; `now` in seconds of a clock that never goes back."""
        counted = int(info.get("sync_full", 0))
        if self._counted is not None:
            self._copies.extend([now] * (counted - self._counted))
        self._counted = counted
        while self._copies and now - self._copies[0] > LATELY_S:
            self._copies.popleft()
        again = len(self._copies) >= max(1, int(info.get("connected_slaves", 0))) + MORE
        self.trouble = troubles.lagging_replica(len(self._copies), LATELY_S) if again else None
