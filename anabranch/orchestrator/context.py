"""The resources of one leader term. They are frozen, so that no state leaks between terms."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from redis.asyncio import Redis

from anabranch.orchestrator.clock import SteadyClock
from anabranch.orchestrator.replay.archive import Archive
from anabranch.orchestrator.replay.journal import Journal
from anabranch.orchestrator.reporting.event_log import EventLog
from anabranch.orchestrator.reporting.metrics import Metrics
from anabranch.orchestrator.reporting.replicas import Replicas
from anabranch.orchestrator.storage.checkpoints import Checkpoints
from anabranch.queue.client.connection import ServerInstance, connect
from anabranch.queue.client.retries import REPLY_S, Outages, persist
from anabranch.queue.client.scripts import FencedWriter
from anabranch.queue.client.url import RunUrl
from anabranch.queue.past.store import SnapshotStore
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.payloads.routing import Payloads
from anabranch.queue.protocol.keys import Keys
from anabranch.spec import RunSpec

if TYPE_CHECKING:
    from collections.abc import Coroutine
    from typing import Any

log = logging.getLogger("anabranch.synchronizer")


@dataclass(frozen=True)
class Context:
    """The settings, connections and tasks of a synchronizer's term as leader. The first fields outlive the term."""

    url: RunUrl
    spec: RunSpec | None
    init: Path | None
    payloads: str  # a second server for contributions; empty: none
    advertised_payloads: str  # that server's address for members
    write_budget: float  # bytes per day; 0: unlimited
    pinned: frozenset[str]  # see `RunSpec.pinned`
    clock: SteadyClock
    event_log: EventLog
    journal: Journal | None
    archive: Archive | None
    checkpoints: Checkpoints | None
    snapshots: SnapshotStore
    outages: Outages
    metrics: Metrics
    replicas: Replicas
    stopped: asyncio.Event  # the run was stopped by an operator and everything is stored
    changed: asyncio.Event  # something happened: pages refresh
    fresh: bool  # this process has neither led nor stood by
    saw_model: bool  # The run had a model, so an empty server means data loss.
    lost: bool  # The previous term detected lost writes or a server restart.
    instance: ServerInstance
    redis: Redis
    writer: FencedWriter
    stack: AsyncExitStack  # closes the term's resources
    tasks: asyncio.TaskGroup
    ended: asyncio.Event = field(default_factory=asyncio.Event)  # The term's tasks are being cancelled.
    applied: frozenset[str] = frozenset()  # see `LeadOptions.applied`
    stay: bool = False  # see `LeadOptions.stay`

    @property
    def keys(self) -> Keys:
        return Keys(self.url.run)

    def open(self, name: str, most_bytes: int | None = None) -> Redis:
        """Open a connection pinned to this server instance. `most_bytes` limits the size of a reply."""
        redis = connect(self.url, name=f"anabranch-{name}", instance=self.instance, most_bytes=most_bytes)
        self.stack.push_async_callback(redis.aclose)
        return redis

    def open_second(self, name: str) -> Redis | None:
        """Connect to the separate payload server, if there is one."""
        if not self.payloads:
            return None
        redis = connect(self.url.beside(self.payloads), name=f"anabranch-{name}", retries=0)
        self.stack.push_async_callback(redis.aclose)
        return redis

    def second_server(self) -> Payloads | None:
        """Return the store for contributions, if they use a separate server."""
        redis = self.open_second("payloads")
        if redis is None:
            return None
        return Payloads(RedisBlobs(self.redis, self.keys), (redis, RedisBlobs(redis, self.keys)), self.outages)

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        task: asyncio.Task[None] = self.tasks.create_task(work, name=f"synchronizer: {name}")
        return task

    async def persist[T](
        self, action: Callable[[], Awaitable[T]], what: str, *, reading: bool = False, bounded: bool = True
    ) -> T:
        """Retry an action through outages. With `reading`, the clock pauses while it fails. Pass `bounded=False` for
        payload transfers, which have a timeout per chunk."""

        def attempt() -> Awaitable[T]:
            # A transfer that fails while it is cancelled raises only its error. Retrying would block the term's end.
            if self.ended.is_set() and (task := asyncio.current_task()) is not None and task.cancelling():
                raise asyncio.CancelledError
            return action()

        return await persist(
            attempt,
            what,
            log,
            timeout_s=REPLY_S if bounded else None,
            on_state=self.clock.set_receiving if reading else None,
            outages=self.outages,
        )
