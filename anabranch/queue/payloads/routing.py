"""Where contributions travel: by a server of their own, if the run has one and it answers, else by the run's.

Whoever sends one keeps it until its outcome is known. So that server needs no disk, and may die at any time: what it
loses the synchronizer asks for again, and then it comes by the run's own. The model and its state never go there.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, TypeVar

from anabranch.errors import BlobMissing, ServerError
from anabranch.queue.client.retries import STALL, Outages
from anabranch.queue.payloads.blobs import RedisBlobs

if TYPE_CHECKING:
    from redis.asyncio import Redis

    from anabranch.queue.protocol.messages import Claim

T = TypeVar("T")

ANSWER_S = 3.0  # a server that takes longer to say anything is left alone
AGAIN_S = 30.0  # for so long
_TROUBLE = (*STALL, ServerError)


class Payloads:
    """Sends and fetches payloads by one of two servers. `own`: the run's, which has everything else."""

    def __init__(self, own: RedisBlobs, apart: tuple[Redis, RedisBlobs] | None, outages: Outages) -> None:
        self.own = own
        self._apart = apart
        self._outages = outages  # knows what is wrong with the other one
        self._well = False  # it answered, and nothing failed since
        self._again_at = 0.0

    async def put(self, owner: str, data: memoryview, codec: str, ttl_s: float) -> Claim:
        claim = await self._elsewhere(lambda blobs: blobs.put(owner, data, codec, ttl_s))
        return claim or await self.own.put(owner, data, codec, ttl_s)

    async def get(self, claim: Claim, limit_bytes: int) -> memoryview:
        """As `RedisBlobs.get`, from the server that has it."""
        found = await self._elsewhere(lambda blobs: blobs.get(claim, limit_bytes))
        return found if found is not None else await self.own.get(claim, limit_bytes)

    async def refresh(self, claim: Claim, ttl_s: float) -> bool:
        """Restart the TTL; False if a chunk is gone."""
        there = await self._elsewhere(lambda blobs: blobs.refresh(claim, ttl_s))
        return there or await self.own.refresh(claim, ttl_s)

    async def delete(self, claim: Claim) -> None:
        await self._elsewhere(lambda blobs: blobs.delete(claim))
        await self.own.delete(claim)

    async def _elsewhere(self, action: Callable[[RedisBlobs], Awaitable[T]]) -> T | None:
        """Try the second server; None if that does not work."""
        if (blobs := await self._other()) is None:
            return None
        try:
            return await action(blobs)
        except BlobMissing:
            return None
        except _TROUBLE as error:
            self._leave_alone(error)
            return None

    async def _other(self) -> RedisBlobs | None:
        """The second server, if there is one and it was not found silent a moment ago."""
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
        said = " ".join(str(error).split()) or f"no answer in {ANSWER_S:g} s"
        self._well, self._again_at = False, time.monotonic() + AGAIN_S
        self._outages.note(
            "payloads",
            f"the server for payloads (--payloads) cannot be used: {said}; they go through the run's own meanwhile",
        )
