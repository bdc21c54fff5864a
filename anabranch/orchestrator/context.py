"""What a term of leading is given: frozen, so that nothing of one term reaches into another."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from redis.asyncio import Redis

from anabranch.orchestrator.clock import SteadyClock
from anabranch.orchestrator.replay.archive import Archive
from anabranch.orchestrator.replay.journal import Journal
from anabranch.orchestrator.reporting.metrics import Metrics
from anabranch.orchestrator.reporting.replicas import Replicas
from anabranch.orchestrator.reporting.tape import Tape
from anabranch.orchestrator.storage.checkpoints import Checkpoints
from anabranch.queue.client.connection import ServerLife, connect
from anabranch.queue.client.retries import REPLY_S, Outages, persist
from anabranch.queue.client.scripts import FencedWriter
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.payloads.routing import Payloads
from anabranch.queue.protocol.keys import Keys
from anabranch.spec import RunSpec

if TYPE_CHECKING:
    from collections.abc import Coroutine
    from typing import Any

log = logging.getLogger("anabranch.synchronizer")

T = TypeVar("T")


@dataclass(frozen=True)
class Context:
    """What one term works with. The first fields outlive it; connections and tasks are its own."""

    url: RunUrl
    spec: RunSpec | None
    init: Path | None
    payloads: str  # a second server for contributions; empty: none
    payloads_told: str  # the same as members reach it
    clock: SteadyClock
    tape: Tape
    journal: Journal | None
    archive: Archive | None
    checkpoints: Checkpoints | None
    outages: Outages
    metrics: Metrics
    replicas: Replicas
    stopped: asyncio.Event  # the run was stopped by an operator and everything is stored
    changed: asyncio.Event  # something happened: pages refresh
    fresh: bool  # this process has neither led nor stood by
    saw_model: bool  # the run was born: if the server holds none of it, that is a loss
    lost: bool  # the term before this one found that the server lost writes, or was started again
    life: ServerLife
    redis: Redis
    writer: FencedWriter
    stack: AsyncExitStack  # closes what the term opens
    tasks: asyncio.TaskGroup

    @property
    def keys(self) -> Keys:
        return Keys(self.url.run)

    def open(self, name: str, most_bytes: int | None = None) -> Redis:
        """A connection of its own, to this life of the server only. `most_bytes`: of one reply."""
        redis = connect(self.url, name=f"anabranch-{name}", life=self.life, most_bytes=most_bytes)
        self.stack.push_async_callback(redis.aclose)
        return redis

    def open_second(self, name: str) -> Redis | None:
        """A connection to the server for payloads; None if that is the run's own."""
        if not self.payloads:
            return None
        redis = connect(self.url.beside(self.payloads), name=f"anabranch-{name}", retries=0)
        self.stack.push_async_callback(redis.aclose)
        return redis

    def second_server(self) -> Payloads | None:
        """Where contributions come by, if that is not the run's server."""
        if (redis := self.open_second("payloads")) is None:
            return None
        return Payloads(RedisBlobs(self.redis, self.keys), (redis, RedisBlobs(redis, self.keys)), self.outages)

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        return self.tasks.create_task(work, name=f"synchronizer: {name}")

    async def persist(
        self, action: Callable[[], Awaitable[T]], what: str, *, reading: bool = False, bounded: bool = True
    ) -> T:
        """Repeat an action through outages until it works. `reading`: it reads the streams; while that fails the
        clock stands still. `bounded` False: a payload, which has its own time limit for each chunk."""
        return await persist(
            action,
            what,
            log,
            timeout_s=REPLY_S if bounded else None,
            on_state=self.clock.hear if reading else None,
            outages=self.outages,
        )
