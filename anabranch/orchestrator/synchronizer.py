"""The synchronizer process: standby, leader election, successive terms and graceful shutdown.

It is crash-only: every term loads the run from Redis, whether the process is new, was fenced or saw a server restart.
A leader holds the lease under an epoch, and Redis refuses its writes once a higher epoch exists. A standby sleeps
until the holder's lease would expire.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from anabranch import errors
from anabranch._util.loops import end_tasks, leaf
from anabranch.orchestrator.clock import SteadyClock
from anabranch.orchestrator.context import Context
from anabranch.orchestrator.core.status import findings
from anabranch.orchestrator.core.status.findings import Finding
from anabranch.orchestrator.options import GB, MB, LeadOptions
from anabranch.orchestrator.replay.archive import Archive
from anabranch.orchestrator.replay.journal import Journal
from anabranch.orchestrator.reporting.event_log import EventLog
from anabranch.orchestrator.reporting.metrics import Metrics
from anabranch.orchestrator.reporting.replicas import Replicas
from anabranch.orchestrator.storage.checkpoints import Checkpoints, Restored, RunCopy
from anabranch.orchestrator.storage.loading import load_run
from anabranch.orchestrator.term import Term
from anabranch.queue.client.connection import ServerInstance, connect
from anabranch.queue.client.preflight import check_server, look, unfit
from anabranch.queue.client.releases import check_leader
from anabranch.queue.client.retries import REPLY_S, STALL, Outages, persist
from anabranch.queue.client.scripts import FencedWriter, LeaseHolder
from anabranch.queue.client.server_errors import NO_ANSWER
from anabranch.queue.client.url import RunUrl
from anabranch.queue.past.store import SnapshotStore
from anabranch.queue.protocol.keys import Keys, fragment_field
from anabranch.queue.protocol.records import read_run
from anabranch.spec import RunSpec

if TYPE_CHECKING:
    from redis.asyncio import Redis

    from anabranch.orchestrator.core.port import Core
    from anabranch.orchestrator.model.global_model import GlobalModel

log = logging.getLogger("anabranch.synchronizer")


UNFIT_S = 1.0  # interval between failed preflight checks
QUICK_S = 10.0  # Back off from the third consecutive term that a server change ends within this time.
FIRST_WAIT_S = 0.5
LONGEST_WAIT_S = 30.0
RELEASE_S = 2.0  # timeout for releasing the lease, which otherwise expires
CHECKPOINTS = "checkpoints"  # folder in the run directory


class _Ended(Exception):
    """Unwinds a term's task group when the synchronizer is to end."""


class HostView(Protocol):
    """What the page shows of a host, which gives the synchronizer one job's run after another."""

    @property
    def ends_on_newest(self) -> bool: ...

    @property
    def launch_folder(self) -> str: ...

    def status(self) -> dict[str, Any]: ...

    def jobs(self) -> list[dict[str, Any]]: ...

    def script_curves(self) -> dict[str, Any]: ...


class Synchronizer:
    """The process that holds the global model and merges updates. It leads a run, or stands by while another does."""

    def __init__(
        self,
        url: RunUrl,
        spec: RunSpec | None = None,
        *,
        directory: Path | None = None,
        options: LeadOptions | None = None,
        clock: SteadyClock | None = None,
    ) -> None:
        """`directory`: run directory for event log, journal and checkpoints."""
        options = options or LeadOptions()
        self.url = url
        self.directory = directory
        if options.payloads:
            url.beside(options.payloads)  # validates the address
        self.payloads = options.payloads
        self._advertised_payloads = options.advertised_payloads or options.payloads
        self.keys = Keys(url.run)
        self.clock = clock or SteadyClock()
        if options.archive_mb and directory is None:
            raise errors.UsageError("--archive-mb: contributions are kept in the run directory; name one with --dir")
        self._options = options
        self._open_logs()
        self.host: HostView | None = None
        self.standby_for: str | None = None
        self.stopped = asyncio.Event()  # the run was stopped by an operator and everything is stored
        self.known = asyncio.Event()  # set once the run has a leader or this process has reported why not
        self.loaded = asyncio.Event()  # a term has begun
        self.changed = asyncio.Event()  # something happened: pages refresh
        self.outages = Outages(log)
        self.metrics = Metrics()
        self.replicas = Replicas()
        self.spec = spec
        self._write_budget = (options.write_budget_gb or 0.0) * GB
        self._applied = options.applied
        self._stay = options.stay
        self._pinned = options.pinned | (spec or RunSpec()).pinned()
        self.init = options.init
        keep = (spec or RunSpec()).checkpoint.keep
        where = options.checkpoints or (str(directory / CHECKPOINTS) if directory is not None else None)
        self.checkpoints = Checkpoints(where, keep, directory, url.run) if where is not None else None
        self.term: Term | None = None  # None: standby, loading, or between two terms
        self.fresh = True  # this process has neither led nor stood by
        self.saw_model = False  # The run had a model, so an empty server means data loss.
        self._memory: Restored | None = None  # our copy of a run that the server lost, or whose term has ended
        self._lost = False  # the last term found that the server lost something, or was started again
        self._quick = 0  # terms that ended so one after another, each sooner than `QUICK_S`
        self._standing_still: Finding | None = None  # why no term begins
        self._ending = asyncio.Event()
        self._hurried = asyncio.Event()  # `end` allows no time to drain
        self._drain_s = 0.0
        self._is_over = False  # `end` was called
        self._succession: tuple[Callable[[], Coroutine[Any, Any, None]], asyncio.Event] | None = None

    def _open_logs(self) -> None:
        directory = self.directory
        options = self._options
        self.event_log = EventLog(directory, options.event_log_mb * MB)
        self.journal = Journal(directory, options.journal_mb * MB) if directory and options.journal_mb else None
        self.archive = Archive(directory, options.archive_mb * MB) if directory and options.archive_mb else None
        self.snapshots = SnapshotStore()
        self.owner = secrets.token_hex(8)  # Pages begin a new event log when it changes.

    @property
    def core(self) -> Core | None:
        if self.term is not None:
            return self.term.core
        return None

    @property
    def global_model(self) -> GlobalModel | None:
        if self.term is not None:
            return self.term.global_model
        return None

    @property
    def has_stored(self) -> bool:
        """Whether this process leads, and commands and members can read the run on the server."""
        return self.term is not None and self.term.has_stored

    @property
    def receiving(self) -> bool:
        """Whether the server answers."""
        return self.clock.receiving and not self.outages.is_unanswered

    @property
    def trouble(self) -> Finding | None:
        """The finding that keeps this process from leading or standing by, if any."""
        if self._standing_still is not None:
            return self._standing_still
        why = self.outages.why
        if why:
            return findings.server(why)
        if not self.clock.receiving:
            return findings.server(NO_ANSWER)
        return None

    async def run(self) -> None:
        """Stand by, lead, stand by again …, until `end` or a stop.

        Raises `ServerError` and `SpecError` at the start, `CheckpointError` when a run is lost for good.
        """
        await self._run()
        while self._succession is not None and not self._is_over:
            make_room, has_begun = self._succession
            self._succession = None
            self.term = None
            self._memory = None
            self._ending.clear()
            if not await self._unless_ending(make_room(), "make room for the next run"):
                return
            self._open_logs()
            self.spec = None
            self.saw_model = False
            self.replicas = Replicas()
            self.stopped.clear()
            if self.checkpoints is not None:
                self.checkpoints.forget()
            has_begun.set()
            await self._run()

    async def begin_next_run(self, make_room: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """End the term, let `make_room` replace the run and its files, and lead what the server has then."""
        has_begun = asyncio.Event()
        self._succession = make_room, has_begun
        self._ending.set()
        await has_begun.wait()

    async def _run(self) -> None:
        async with AsyncExitStack() as stack:
            stack.callback(self.event_log.close)
            stack.callback(self.snapshots.close)
            for kept in (self.journal, self.archive):
                if kept is not None:
                    stack.callback(kept.close)
            watching = asyncio.create_task(self.metrics.watch_loop(), name="synchronizer: watch the loop")
            stack.push_async_callback(end_tasks, watching)
            redis = connect(self.url, name="anabranch-start")
            stack.push_async_callback(redis.aclose)
            if not await self._unless_ending(check_server(redis, self.url, patient=True), "check the server"):
                return
            await self._check_release(redis)
            while not self._ending.is_set():
                began = self._loop_s()
                try:
                    await self._one_term()
                except errors.Fenced as error:
                    log.warning("no longer leading: %s; standing by", error)
                except errors.ServerUnfit as error:
                    log.error("%s; waiting until this is fixed", error)
                except errors.ServerChanged as error:
                    log.error("%s: loading the run again", error)
                    await self._back_off(self._loop_s() - began)
                finally:
                    self.changed.set()

    @staticmethod
    def _loop_s() -> float:
        return asyncio.get_running_loop().time()

    async def _back_off(self, lasted_s: float) -> None:
        """Back off exponentially while the server keeps losing writes."""
        self._quick = self._quick + 1 if lasted_s < QUICK_S else 1
        if self._quick < 3:
            return
        wait_s = min(FIRST_WAIT_S * 2 ** (self._quick - 3), LONGEST_WAIT_S)
        reason = f"the server lost acknowledged writes or was restarted {self._quick} times in quick succession"
        self._stand_still(findings.forgetful_server(f"{reason}: waiting up to {wait_s:g} s"))
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await self._ending.wait()
        self._stand_still(None)

    def _stand_still(self, why: Finding | None) -> None:
        if why != self._standing_still:
            if why is not None:
                log.error("%s", why.sentence)
            self._standing_still = why
            self.changed.set()
            self.known.set()

    async def _check_release(self, redis: Redis) -> None:
        """Raise `SchemaMismatch` if a later release has stored the run, or if another one leads it."""
        try:
            async with asyncio.timeout(REPLY_S):
                record = await read_run(redis, self.keys)
                if record is not None:
                    await check_leader(redis, self.keys, record)
        except errors.SchemaMismatch:
            raise
        except (errors.AnabranchError, *STALL) as error:  # loading the run deals with it
            log.debug("the run's definition cannot be read yet: %s", error)

    def end(self, drain_s: float = 0.0) -> None:
        """Ask `run` to return, allowing `drain_s` for merges and saves. The next leader redoes unstored decisions.
        A later call with 0 cuts the drain short."""
        self._drain_s = drain_s
        self._is_over = True
        self._ending.set()
        if drain_s <= 0:
            self._hurried.set()

    def last_copy(self) -> RunCopy | None:
        """Return the run as it was when this process last led it, unless mergers held some of its tensors."""
        if self._memory is not None and not any(self._memory.claims):
            return RunCopy.of(self._memory)
        return None

    async def _one_term(self) -> None:
        """From standing by to the end of leading; returns when `end` was called."""
        async with AsyncExitStack() as stack:
            instance = ServerInstance()
            redis = connect(self.url, name="anabranch-leader", instance=instance)
            stack.push_async_callback(redis.aclose)
            writer = FencedWriter(redis, self.keys, self.owner)
            lease_s = (self.spec or RunSpec()).leader.lease_s
            try:
                if not await self._unless_ending(self._stand_by(redis, writer, lease_s), "take the lease"):
                    return
            except errors.ServerChanged:  # while standing by, where nothing is at stake
                return
            stack.push_async_exit(partial(self._release, writer))
            try:
                await self._lead(redis, instance, writer, lease_s, stack)
            except errors.LeadershipLost as error:
                if self.term is not None:
                    self.saw_model = self.saw_model or self.term.core.state.initialized
                    if isinstance(error, errors.ServerChanged | errors.ServerUnfit):
                        self._memory = self.term.memory() or self._memory
                self._lost = self._lost or isinstance(error, errors.ServerChanged)
                self.term = None
                self.fresh = False
                raise

    async def _lead(
        self, redis: Redis, instance: ServerInstance, writer: FencedWriter, lease_s: float, stack: AsyncExitStack
    ) -> None:
        try:
            async with asyncio.TaskGroup() as tasks:
                context = Context(
                    url=self.url,
                    spec=self.spec,
                    init=self.init,
                    payloads=self.payloads,
                    advertised_payloads=self._advertised_payloads,
                    write_budget=self._write_budget,
                    pinned=self._pinned,
                    applied=self._applied,
                    stay=self._stay,
                    clock=self.clock,
                    event_log=self.event_log,
                    journal=self.journal,
                    archive=self.archive,
                    checkpoints=self.checkpoints,
                    snapshots=self.snapshots,
                    outages=self.outages,
                    metrics=self.metrics,
                    replicas=self.replicas,
                    stopped=self.stopped,
                    changed=self.changed,
                    fresh=self.fresh,
                    saw_model=self.saw_model,
                    lost=self._lost,
                    instance=instance,
                    redis=redis,
                    writer=writer,
                    stack=stack,
                    tasks=tasks,
                )
                context.spawn(self._end_term(), "watch for the end").add_done_callback(lambda _: context.ended.set())
                context.spawn(self._keep_lease(context, lease_s), "keep lease")  # loading a large model outlasts it
                self.term = Term(context, await load_run(context, self._memory))
                self.term.begin()
                self.loaded.set()
                self._memory = None
                self._lost = False
        except BaseExceptionGroup as group:
            if not isinstance(leaf(group), _Ended):
                raise leaf(group) from group
            if self.term is not None:
                self._memory = self.term.memory()
                await self.term.record_shutdown()

    async def _end_term(self) -> None:
        await self._ending.wait()
        if self.term is not None:
            await self._unless(self._hurried, self.term.drain(self._drain_s), "drain")
            await self.term.stop_deciding()
        raise _Ended

    async def _keep_lease(self, context: Context, lease_s: float) -> None:
        while True:
            await asyncio.sleep(lease_s / 3)
            if self.term is not None:  # The stored run may have another lease duration.
                lease_s = self.term.core.state.spec.leader.lease_s
            await context.persist(partial(context.writer.renew, lease_s), "renew the lease")

    async def _unless_ending(self, work: Coroutine[Any, Any, object], name: str) -> bool:
        """Run the work unless `end` is called first, so that an outage cannot delay shutdown. True if it ran."""
        return await self._unless(self._ending, work, name)

    @staticmethod
    async def _unless(event: asyncio.Event, work: Coroutine[Any, Any, object], name: str) -> bool:
        working = asyncio.create_task(work, name=f"synchronizer: {name}")
        ending = asyncio.create_task(event.wait(), name="synchronizer: watch for the end")
        try:
            await asyncio.wait({working, ending}, return_when=asyncio.FIRST_COMPLETED)
            if not working.done():
                return False
            working.result()
            return True
        finally:
            for task in (working, ending):
                task.cancel()
            await asyncio.gather(working, ending, return_exceptions=True)

    async def _wait_until_fit(self, redis: Redis) -> None:
        """Wait until the server passes the preflight check. Nothing is written until then."""
        while (info := await self._persist(partial(look, redis))) and (reason := unfit(info)) is not None:
            self._stand_still(findings.unfit_server(reason))
            await asyncio.sleep(UNFIT_S)
        if self._standing_still is not None:
            log.info("the server passes the preflight check again")
        self._stand_still(None)

    async def _stand_by(self, redis: Redis, writer: FencedWriter, lease_s: float) -> None:
        """Wait until we hold the lease. Its holder's renewals are awaited, not polled for."""

        async def acquire() -> LeaseHolder | None:
            return await writer.acquire(lease_s)

        await self._wait_until_fit(redis)
        while (holder := await self._persist(acquire)) is not None:
            self.fresh = False
            if not self.saw_model:  # A process that reports as a standby must already recognize a loss of the model.
                self.saw_model = await self._persist(partial(self._is_initialized, redis))
            if self.standby_for != holder.owner:
                log.info("standby: run %s is led by %s", self.keys.run, holder.owner)
                self.standby_for = holder.owner
                self.changed.set()
                self.known.set()
            await asyncio.sleep(min(max(holder.left_s, 0.01), max(1.0, lease_s / 4)))
            await self._wait_until_fit(redis)
        self.standby_for = None
        self.known.set()
        log.info("leading run %s, epoch %d", self.keys.run, writer.epoch, extra={"plain": ""})

    async def _is_initialized(self, redis: Redis) -> bool:
        try:
            found: Any = await redis.hexists(self.keys.state, fragment_field(0))
        except errors.CommandRefused as error:
            if error.code != "WRONGTYPE":
                raise
            return True  # The key exists; the next leader diagnoses it.
        return bool(found)

    async def _release(self, writer: FencedWriter, _kind: object, error: object, _traceback: object) -> None:
        """Give up the lease when a term ends, unless this process is about to restore the run from its memory.

        A standby that took the lease in between would find no copy of the run, and would exit.
        """
        if isinstance(error, errors.ServerChanged) and self._memory is not None and not self._ending.is_set():
            return
        with suppress(errors.LeadershipLost, errors.ServerError, *STALL):
            async with asyncio.timeout(RELEASE_S):
                await writer.renew(0)

    async def _persist[T](self, action: Callable[[], Awaitable[T]]) -> T:
        return await persist(
            action, "take the lease", log, timeout_s=REPLY_S, on_state=self.clock.set_receiving, outages=self.outages
        )
