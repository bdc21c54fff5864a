"""A late worker's side: finds a snapshot's holders, and downloads it in pieces that leave the link mostly free."""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Any

from redis.asyncio import Redis

from anabranch.errors import PayloadError
from anabranch.queue.client.retries import REPLY_S, Outages, persist
from anabranch.queue.past.messages import MAX_PIECE_BYTES, TTL_S, SnapshotReply, SnapshotRequest, parse
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.messages import pack

log = logging.getLogger("anabranch.past")

POLL_S = 0.01
PATIENCE_S = 15.0  # for a holder's reply, while the server answers
ATTEMPTS = 2  # for one piece, which may expire during an outage
LINK_SHARE = 0.25  # of the time, while another worker trains
PIECE_S = 0.5  # An update may wait behind one piece.
MIN_PIECE_BYTES = 1 << 18

#: The bytes of each snapshot, by holder and position.
Offers = dict[str, dict[int, int]]


class SnapshotClient:
    """Downloads a job's earlier weights for a late worker. Its methods wait through outages until cancelled."""

    def __init__(
        self, redis: Redis, keys: Keys, name: str, outages: Outages, holders: Callable[[], Collection[str]]
    ) -> None:
        """`holders` returns the names of those that are still in the job."""
        self._redis = redis
        self._keys = keys
        self._name = name
        self._outages = outages
        self._holders = holders
        self._blobs = RedisBlobs(redis, keys)
        self._silent: set[str] = set()  # the holders that have not answered in time
        self._piece_bytes = MIN_PIECE_BYTES
        self._rest_until = 0.0

    async def offers(self, are_enough: Callable[[Offers], bool]) -> Offers:
        """Ask all holders what they have, until their answers `are_enough`."""

        def offers_in(replies: dict[str, SnapshotReply]) -> Offers:
            return {holder: dict(reply.sizes) for holder, reply in replies.items()}

        return offers_in(await self._ask(SnapshotRequest(id=""), lambda replies: are_enough(offers_in(replies))))

    async def download(
        self, holder: str, position: int, into: memoryview, is_link_shared: Callable[[], bool]
    ) -> bool:
        """Return False if the holder or its snapshot is gone."""
        start = 0
        failures = 0
        while start < len(into) and failures < ATTEMPTS:
            if is_link_shared():
                await asyncio.sleep(max(0.0, self._rest_until - time.monotonic()))
            count = min(self._piece_bytes, len(into) - start)
            piece = await self._piece(
                SnapshotRequest(id="", holder=holder, position=position, start=start, count=count)
            )
            into[start : start + len(piece)] = piece
            start += len(piece)
            failures = 0 if piece else failures + 1
        return start == len(into)

    async def _piece(self, request: SnapshotRequest) -> memoryview:
        asked_at = time.monotonic()
        reply = (await self._ask(request, bool)).get(request.holder)
        if reply is None or reply.piece is None:
            return memoryview(b"")
        began = time.monotonic()
        try:
            piece: memoryview = await self._persist(partial(self._blobs.get, reply.piece, request.count), None)
        except PayloadError:
            return memoryview(b"")
        ended = time.monotonic()
        # The holder's upload may be the slower half.
        busy_s = min(max(began - asked_at, ended - began), 2 * PIECE_S)
        self._rest_until = asked_at + busy_s / LINK_SHARE
        if busy_s > PIECE_S:
            self._piece_bytes = max(MIN_PIECE_BYTES, self._piece_bytes // 2)
        elif len(piece) == self._piece_bytes:
            self._piece_bytes = min(MAX_PIECE_BYTES, 2 * self._piece_bytes)
        return piece

    async def _ask(
        self, request: SnapshotRequest, are_enough: Callable[[dict[str, SnapshotReply]], bool]
    ) -> dict[str, SnapshotReply]:
        replies: dict[str, SnapshotReply] = {}
        deadline = await self._send(request)
        while True:
            polled_at = time.monotonic()
            await asyncio.sleep(POLL_S)
            awaited = [one for one in self._holders() if request.holder in ("", one) and one not in replies]
            for holder in awaited:
                key = self._keys.snapshot_reply(holder, self._name)
                reply = parse(SnapshotReply, await self._persist(partial(self._redis.get, key)))
                if reply is not None:
                    self._silent.discard(holder)
                if reply is not None and reply.id == request.id:
                    replies[holder] = reply
            missing = set(awaited) - replies.keys() - self._silent
            if not missing or are_enough(replies):
                return replies
            if time.monotonic() - polled_at > PATIENCE_S / 3:  # The holders have had that outage too.
                deadline = await self._send(request)
            elif time.monotonic() > deadline:
                self._silent |= missing
                return replies

    async def _send(self, request: SnapshotRequest) -> float:
        """Return the deadline for the replies."""
        request.id = secrets.token_hex(8)
        key = self._keys.snapshot_request(self._name)
        await self._persist(partial(self._redis.set, key, pack(request.model_dump()), ex=TTL_S))
        return time.monotonic() + PATIENCE_S

    async def _persist(self, action: Callable[[], Awaitable[Any]], timeout_s: float | None = REPLY_S) -> Any:
        return await persist(action, "fetch earlier weights", log, timeout_s=timeout_s, outages=self._outages)
