"""An in-memory blob store."""

from __future__ import annotations

from anabranch.queue.payloads.blobs import RedisBlobs, make_claim
from anabranch.queue.protocol import messages as msg


class Blobs(RedisBlobs):
    """In memory; remembers how long payloads are to live."""

    def __init__(self) -> None:
        self.held: dict[str, memoryview] = {}
        self.ttls: list[float] = []
        self._redis, self._slots = None, {0: self}

    async def put(self, owner: str, data: memoryview, codec: str, ttl_s: float) -> msg.Claim:
        claim = make_claim(owner, data.cast("B"), codec)
        self.held[claim.id] = data.cast("B")
        self.ttls.append(ttl_s)
        return claim

    async def get(self, claim: msg.Claim, limit_bytes: int, keep_s: float = 60.0) -> memoryview:
        return self.held[claim.id]
