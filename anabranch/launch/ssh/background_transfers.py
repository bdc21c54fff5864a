"""Paces the copies that come home during a job, because the job's updates may cross the same link."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

TURN_S = 0.25  # for which the link is used at a time, beyond its round trip
MIN_TURN_BYTES = 1 << 14
MAX_YIELD_S = 60.0  # A job that waits for longer may be stuck, and then its copies matter most.
POLL_INTERVAL_S = 0.2


class MergeWaits:
    """Tracks whether the training is waiting for its updates, so that file transfers can yield the network."""

    def __init__(self) -> None:
        self._since: float | None = None

    def update(self, status: Mapping[str, Any]) -> None:
        """Note from the host's status since when all of several workers have been out of data."""
        training = (status.get("job") or {}).get("batches", {})
        members = [one for one in status.get("members", ()) if one["name"] in training and not one["gone"]]
        if len(members) < 2 or any(member["condition"] != "out of data" for member in members):
            self._since = None
        elif self._since is None:
            self._since = time.monotonic()

    async def yield_link(self) -> None:
        while self._since is not None and time.monotonic() - self._since < MAX_YIELD_S:  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL_S)


class TransferPacer:
    """Throttles a file transfer by dividing it into short bursts, which together take a `share` of the time."""

    def __init__(self, share: float, max_turn_bytes: int, merge_waits: MergeWaits) -> None:
        self._share = share
        self._max_turn_bytes = max_turn_bytes
        self._merge_waits = merge_waits
        self._turn_bytes = MIN_TURN_BYTES
        self._round_trip_s = math.inf
        self._next_turn_at = 0.0

    @asynccontextmanager
    async def turn(self, remaining_bytes: int) -> AsyncIterator[int]:
        """Wait for the next turn, and yield the number of bytes that the block may transfer."""
        await asyncio.sleep(max(0.0, self._next_turn_at - time.monotonic()))
        await self._merge_waits.yield_link()
        began = time.monotonic()
        yield min(remaining_bytes, self._turn_bytes)
        seconds = time.monotonic() - began
        self._next_turn_at = began + seconds / self._share
        self._round_trip_s = min(self._round_trip_s, seconds)
        if remaining_bytes >= self._turn_bytes:
            factor = 2.0 if seconds < TURN_S + self._round_trip_s else 0.5
            self._turn_bytes = min(max(MIN_TURN_BYTES, int(factor * self._turn_bytes)), self._max_turn_bytes)
