"""Routes contributions through the optional payload server, falling back to the main server.

Senders keep a contribution until its outcome, and resend lost ones through the main server. The payload server
therefore needs no disk and may fail at any time. It never holds the model or the run's state.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING

from anabranch.errors import BlobMissing, ServerError
from anabranch.queue.client.retries import STALL, Outages
from anabranch.queue.payloads.blobs import RedisBlobs

if TYPE_CHECKING:
    from redis.asyncio import Redis

    from anabranch.queue.protocol.messages import Claim


ANSWER_S = 3.0  # ping timeout
AGAIN_S = 30.0  # how long a failed server is bypassed
_TROUBLE = (*STALL, ServerError)


class Payloads:
    """Transfers payloads through the payload server (`apart`) or the main server (`own`)."""

    def __init__(self, own: RedisBlobs, apart: tuple[Redis, RedisBlobs] | None, outages: Outages) -> None:
        self.own = own
        self._apart = apart
        self._outages = outages
        self._well = False  # it answered, and nothing failed since
        self._again_at = 0.0

    async def put(self, owner: str, data: memoryview, codec: str, ttl_s: float) -> Claim:
        claim = await self._elsewhere(lambda blobs: blobs.put(owner, data, codec, ttl_s))
        return claim or await self.own.put(owner, data, codec, ttl_s)

    async def get(self, claim: Claim, limit_bytes: int) -> memoryview:
        """As `RedisBlobs.get`, from the server that has it."""
        found = await self._elsewhere(lambda blobs: blobs.get(claim, limit_bytes))
        if found is not None:
            return found
        return await self.own.get(claim, limit_bytes)

    async def get_anywhere(self, claim: Claim, limit_bytes: int) -> memoryview:
        """As `get`, but also ask a server that is being bypassed. This is for a payload that nobody sends again."""
        try:
            return await self.get(claim, limit_bytes)
        except BlobMissing:
            self._again_at = 0.0
            return await self.get(claim, limit_bytes)

    async def refresh(self, claim: Claim, ttl_s: float) -> bool:
        """Restart the TTL; False if a chunk is gone."""
        there = await self._elsewhere(lambda blobs: blobs.refresh(claim, ttl_s))
        return there or await self.own.refresh(claim, ttl_s)

    async def delete(self, *claims: Claim) -> None:
        await self._elsewhere(lambda blobs: blobs.delete(*claims))
        await self.own.delete(*claims)

    async def leave(self, key: str, data: bytes, ttl_s: float, outdated: Sequence[str]) -> None:
        """As `RedisBlobs.leave`, on the server where the others will look."""
        if not await self._elsewhere(lambda blobs: blobs.leave(key, data, ttl_s, outdated)):
            await self.own.leave(key, data, ttl_s, outdated)

    async def peek(self, key: str) -> bytes:
        found = await self._elsewhere(lambda blobs: blobs.peek(key))
        return await self.own.peek(key) if found is None else found

    async def _elsewhere[T](self, action: Callable[[RedisBlobs], Awaitable[T]]) -> T | None:
        """Try the second server; None if that does not work."""
        blobs = await self._other()
        if blobs is None:
            return None
        try:
            return await action(blobs)
        except BlobMissing:
            return None
        except _TROUBLE as error:
            self._leave_alone(error)
            return None

    async def _other(self) -> RedisBlobs | None:
        """Return the payload server, unless there is none or it failed recently."""
        if self._apart is None or time.monotonic() < self._again_at:
            return None
        redis, blobs = self._apart
        if not self._well:
            try:
                async with asyncio.timeout(ANSWER_S):
                    await redis.ping()
            except _TROUBLE as error:
                self._leave_alone(error)
                return None
            self._well = True
            self._outages.note("payloads", None)
        return blobs

    def _leave_alone(self, error: BaseException) -> None:
        reason = " ".join(str(error).split()) or f"no answer in {ANSWER_S:g} s"
        self._again_at = time.monotonic() + AGAIN_S
        self._well = False
        self._outages.note(
            "payloads", f"the payload server (--payloads) cannot be used: {reason}; using the main server meanwhile"
        )
