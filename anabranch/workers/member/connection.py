"""A member's server connections, shared by all of its incarnations."""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from typing import Any, Self

from redis.asyncio import Redis

from anabranch.queue.client.connection import at_once, connect
from anabranch.queue.client.retries import REPLY_S, Outages, persist
from anabranch.queue.client.streams import StreamEntry, StreamReader, last_id
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.payloads.routing import Payloads
from anabranch.queue.protocol import messages
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.records import RunRecord, read_run

log = logging.getLogger("anabranch.worker")


@dataclass(frozen=True, eq=False)
class RunConnection:
    """A worker's or evaluator's connections to the run's Redis server. They are opened lazily."""

    url: RunUrl
    keys: Keys
    name: str  # the member's name
    redis: Redis
    pulse: Redis  # dedicated to heartbeats
    reading: Redis  # the broadcast
    blobs: RedisBlobs
    outages: Outages
    _second: dict[str, Redis] = field(default_factory=dict, init=False)  # by address

    @classmethod
    def to(cls, url: RunUrl, name: str) -> Self:
        def connection(purpose: str, retries: int = 3) -> Redis:
            return connect(url, name=f"anabranch-{purpose}-{name}"[:64], connections=4, retries=retries)

        keys = Keys(url.run)
        redis = connection("member")
        pulse = connection("heart")
        # redis-py would hide a lost connection of the reader: after each the state has to be read again.
        reading = connection("reader", retries=0)
        return cls(url, keys, name, redis, pulse, reading, RedisBlobs(redis, keys), Outages(log))

    def close_with(self, stack: AsyncExitStack) -> None:
        """Register each connection separately, so that cancelling one close does not skip the others."""
        stack.push_async_callback(self._close_second)
        for redis in (self.redis, self.pulse, self.reading):
            stack.push_async_callback(redis.aclose)

    async def _close_second(self) -> None:
        async with AsyncExitStack() as stack:
            for redis in self._second.values():
                stack.push_async_callback(redis.aclose)

    def payloads(self, record: RunRecord) -> Payloads:
        """Return the router for this run's contribution payloads."""
        address = record.payloads
        if not address:
            return Payloads(self.blobs, None, self.outages)
        if address not in self._second:
            name = f"anabranch-payloads-{self.name}"[:64]
            self._second[address] = connect(self.url.beside(address), name=name, connections=4, retries=0)
        redis = self._second[address]
        return Payloads(self.blobs, (redis, RedisBlobs(redis, self.keys)), self.outages)

    async def persist[T](
        self,
        action: Callable[[], Awaitable[T]],
        what: str,
        *,
        bounded: bool = True,
        on_state: Callable[[bool], None] | None = None,
        longest_s: float = math.inf,
    ) -> T:
        """Call `retries.persist`. Pass `bounded=False` for payloads, which have a timeout per chunk."""
        timeout_s = REPLY_S if bounded else None
        return await persist(
            action, what, log, timeout_s=timeout_s, on_state=on_state, outages=self.outages, longest_s=longest_s
        )

    async def post(self, message: messages.Message) -> None:
        inbox = self.keys.contributions(self.name)
        data = self.encode(message)
        await self.persist(lambda: self.redis.xadd(inbox, {"m": data}), f"send a {message.type}")

    async def post_all(self, batch: Sequence[messages.Message]) -> None:
        """Like `post`, in one round trip. A retry repeats all of the messages."""
        inbox = self.keys.contributions(self.name)
        commands = [("XADD", inbox, "*", "m", self.encode(message)) for message in batch]
        await self.persist(lambda: at_once(self.redis, commands), f"send a {batch[0].type}")

    def encode(self, message: messages.Message) -> bytes:
        return messages.encode(message, self.keys.run)

    async def read(self, broadcast: StreamReader, block_ms: int) -> list[StreamEntry]:
        """Read once. `Broadcast` handles retries."""
        return await broadcast.read(self.reading, block_ms)

    async def tail(self) -> bytes:
        """The id of the last broadcast entry at the moment."""
        return await self.persist(lambda: last_id(self.redis, self.keys.broadcast), "read the run")

    async def term(self) -> Any:
        """Return a value that changes with every leader term."""
        return await self.persist(lambda: self.redis.get(self.keys.epoch), "read the run")

    async def is_led(self) -> bool:
        """Whether a synchronizer holds the lease."""
        return bool(await self.persist(lambda: self.redis.exists(self.keys.lease), "read the run"))

    async def read_run(self) -> RunRecord | None:
        return await self.persist(lambda: read_run(self.redis, self.keys), "read the run")
