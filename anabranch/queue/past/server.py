"""A holder's side: answers the requests of late workers. It sends no command while no worker is behind the job."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial

from redis.asyncio import Redis

from anabranch._util.loops import in_daemon_thread
from anabranch.errors import AnabranchError
from anabranch.queue.client.retries import LONGEST_S, REPLY_S, STALL
from anabranch.queue.past.messages import TTL_S, SnapshotReply, SnapshotRequest, parse
from anabranch.queue.past.store import SnapshotStore
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.messages import Claim, pack

log = logging.getLogger("anabranch.past")

POLL_S = 0.01
IDLE_POLL_S = 0.25
ACTIVE_S = 2.0  # after a request, in which the next one is likely
MAX_YIELD_S = 5.0  # A piece waits so long for the end of a merge,
SMALL_BYTES = 1 << 16  # unless it is this small.


@dataclass(eq=False)
class SnapshotServer:
    """Serves stored snapshots of a job's earlier weights to late workers, under the holder's name.

    Attributes:
        late_workers: Returns the names of the workers that may ask.
        is_merge_awaited: Whether the training waits for the link.
    """

    redis: Redis
    keys: Keys
    name: str
    store: SnapshotStore
    late_workers: Callable[[], Iterable[str]]
    is_merge_awaited: Callable[[], bool]
    _answered: dict[str, str] = field(default_factory=dict, init=False)  # the id of each worker's last request
    _pieces: dict[str, Claim] = field(default_factory=dict, init=False)
    _active_until: float = field(default=0.0, init=False)

    async def serve(self) -> None:
        """Run until cancelled. No failure here may end the job."""
        blobs = RedisBlobs(self.redis, self.keys)
        while True:
            await asyncio.sleep(POLL_S if time.monotonic() < self._active_until else IDLE_POLL_S)
            try:
                for worker in list(self.late_workers()):
                    await self._answer(worker, blobs)
            except (AnabranchError, *STALL) as error:
                log.debug("snapshots cannot be served: %s", error)
                await asyncio.sleep(LONGEST_S)

    async def _answer(self, worker: str, blobs: RedisBlobs) -> None:
        async with asyncio.timeout(REPLY_S):
            request = parse(SnapshotRequest, await self.redis.get(self.keys.snapshot_request(worker)))
            if request is None or self._answered.get(worker) == request.id:
                return
            if worker in self._pieces:
                await blobs.delete(self._pieces.pop(worker))
        if request.holder not in ("", self.name):
            return
        reply = SnapshotReply(id=request.id)
        if not request.holder:
            reply.sizes = sorted(self.store.sizes().items())
        elif data := await self._read(request):
            reply.piece = await blobs.put(self.name, memoryview(data), "msgpack", ttl_s=TTL_S)
            self._pieces[worker] = reply.piece
        async with asyncio.timeout(REPLY_S):
            await self.redis.set(self.keys.snapshot_reply(self.name, worker), pack(reply.model_dump()), ex=TTL_S)
        self._answered[worker] = request.id
        self._active_until = time.monotonic() + ACTIVE_S

    async def _read(self, request: SnapshotRequest) -> bytes:
        data = await in_daemon_thread(partial(self.store.read, request.position, request.start, request.count))
        deadline = time.monotonic() + MAX_YIELD_S
        while len(data) > SMALL_BYTES and self.is_merge_awaited() and time.monotonic() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        return data
