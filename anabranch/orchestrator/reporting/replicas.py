"""Detection of lagging replicas. One that repeatedly needs a full resync cannot take over from the server."""

from __future__ import annotations

from collections import deque
from typing import Any

from anabranch.orchestrator.core.status import findings
from anabranch.orchestrator.core.status.findings import Finding

RESYNC_WINDOW_S = 900.0
TOLERATED_RESYNCS = 2  # resyncs beyond one per replica; attaching each and restarting one is normal


class Replicas:
    """Detects lagging Redis replicas, by counting their recent full resyncs."""

    def __init__(self) -> None:
        self.trouble: Finding | None = None
        self._counted: int | None = None
        self._copies = deque[float]()  # when they began

    def look(self, info: dict[str, Any], now: float) -> None:
        """Read the INFO sections `stats` and `replication` at the monotonic time `now`."""
        counted = int(info.get("sync_full", 0))
        if self._counted is not None:
            self._copies.extend([now] * (counted - self._counted))
        self._counted = counted
        while self._copies and now - self._copies[0] > RESYNC_WINDOW_S:
            self._copies.popleft()
        again = len(self._copies) >= max(1, int(info.get("connected_slaves", 0))) + TOLERATED_RESYNCS
        if again:
            self.trouble = findings.lagging_replica(len(self._copies), RESYNC_WINDOW_S)
        else:
            self.trouble = None
