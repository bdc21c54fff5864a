"""One leader term: the asyncio shell around the decision core.

One task acts: it takes events from a queue, feeds the core, and stores each batch of decisions as one fenced
transaction before it takes the next. The stored state is therefore always one the core was in, and a process killed
anywhere loses nothing that the streams do not still hold. Other tasks read streams, listen for joiners, fetch
payloads and merge; they only put events on the queue. Any of them ends the term by raising `LeadershipLost`.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from anabranch._util.faults import fail_at
from anabranch.errors import LeadershipLost, ServerChanged, ServerError
from anabranch.orchestrator.background_work import BackgroundWork
from anabranch.orchestrator.context import Context
from anabranch.orchestrator.core import instructions as do
from anabranch.orchestrator.core.events import (
    Draining,
    Event,
    Received,
    Redefined,
    Reopened,
    Returned,
    Saved,
    Snapshotted,
    Started,
)
from anabranch.orchestrator.core.port import Core, Decisions
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.core.timers import Timers
from anabranch.orchestrator.housekeeping.expiry import end_expired_invitations
from anabranch.orchestrator.housekeeping.payload_quotas import PayloadQuotas
from anabranch.orchestrator.housekeeping.payload_slots import PayloadSlots
from anabranch.orchestrator.housekeeping.retention import Retention
from anabranch.orchestrator.inbox import BLOCK_S, Inbox, is_step_answer
from anabranch.orchestrator.model.version import Version
from anabranch.orchestrator.planning.planner import Planner
from anabranch.orchestrator.replay.journal import JournaledCore
from anabranch.orchestrator.reporting.bottleneck import Bottleneck
from anabranch.orchestrator.reporting.event_lines import log_event
from anabranch.orchestrator.reporting.event_log import Event as LoggedEvent
from anabranch.orchestrator.storage.batch_writer import BatchWriter
from anabranch.orchestrator.storage.checkpoint_schedule import CheckpointSchedule, interval_s
from anabranch.orchestrator.storage.checkpoint_service import CheckpointService
from anabranch.orchestrator.storage.checkpoints import Restored, RunCopy, copy_run
from anabranch.orchestrator.storage.loading import MEMORY, Loaded, pack_stored
from anabranch.orchestrator.storage.pause_snapshots import PauseSnapshots
from anabranch.queue.client.retries import STALL
from anabranch.queue.client.scripts import PayloadMissing, Transaction, WriteRefused, Written
from anabranch.queue.protocol import messages

log = logging.getLogger("anabranch.synchronizer")

# Heartbeat data is stored for `anabranch status` and the next leader, at an interval between these two.
MIN_STORE_INTERVAL_S = 1.0
MAX_STORE_INTERVAL_S = 3.0
STORED_PER_S = 500  # members per second; larger runs are stored less often
LAST_WRITE_TIMEOUT_S = 2.0  # timeout for a term's last writes, without which a new timeline may start
MAX_EVENTS_PER_BATCH = 256  # events handled in one transaction


def store_every(members: int) -> float:
    """Return the interval between writes of heartbeat data."""
    return max(MIN_STORE_INTERVAL_S, min(MAX_STORE_INTERVAL_S, members / STORED_PER_S))


def only_collects_answers(events: Sequence[Event], batch: Decisions) -> bool:
    """Whether a batch has nothing to store but the deletion of answers to a deal from their inboxes.

    That can wait, since the answers are no part of the stored state, and a new leader deals the step again.
    """
    if batch.everything or batch.changed or batch.removed or batch.outcomes or not all(map(is_step_answer, events)):
        return False
    return all(isinstance(i, (do.Consume, do.SumGradients)) for i in batch.instructions)


class Term:
    """Drives the decision core for as long as this process holds the leader's lease.

    `Synchronizer` builds it from the loaded run and calls `begin`, which starts its tasks. To end in order, it then
    awaits `drain`, `stop_deciding` and `record_shutdown`.

    `_act` is the loop that `core/port.py` describes. It passes the waiting events to the core, and `_carry_out` takes
    the resulting batch through three stages:

    1. `_start_at_once` sets timers, and hands fetches and merges to `BackgroundWork`, whose results return as events.
    2. `_store` writes the batch as one transaction, which `BatchWriter` has built. Only now do members see it.
    3. `_follow_up` applies its effects in this process, such as installing a new version.

    A batch that only collects answers to a deal in lockstep is not stored. The next one consumes their entries too.
    """

    def __init__(self, context: Context, loaded: Loaded) -> None:
        self.core = _core(context, loaded.state)
        self.global_model = loaded.global_model
        self.history = loaded.history
        self.has_stored = False  # Members can read the run.
        self._context = context
        self._loaded = loaded
        self._clock = context.clock
        self._broadcast = loaded.last_broadcast  # number of the last entry; before the first write it must not be 0
        self._events: asyncio.Queue[Event] = asyncio.Queue()
        self._timers = Timers()
        self._drained = asyncio.Event()  # No merge is under way, and none will begin.
        self._deciding = asyncio.Lock()  # held from a decision until it is in the event log
        self._pinned = context.pinned | loaded.state.spec.pinned(stored=True)
        self._bottleneck = Bottleneck()
        self._postponed: list[do.Consume] = []
        self._batch_writer = BatchWriter(
            context.keys,
            self.core,
            loaded.global_model,
            context.event_log,
            loaded.record,
            loaded.history,
            context.replicas,
            context.outages,
            None if "limits.superseded_ttl_s" in self._pinned else Retention(),
        )
        limits = loaded.state.spec.limits
        self._slots = PayloadSlots(context, loaded.global_model, loaded.replaced)
        self._inbox = Inbox(context, self._events, self._members, limits.max_members, lambda: self._slots.fullest)
        self._background = BackgroundWork(context, self._events, loaded.global_model, loaded.state)
        self._checkpoints = CheckpointSchedule(context, self._events, self._single_use_copy, loaded.global_model)
        self._pause_snapshots = PauseSnapshots(context, loaded.state, loaded.global_model)

    @property
    def epoch(self) -> int:
        """How many terms the run has had, this one among them."""
        return self._context.writer.epoch

    def begin(self) -> None:
        self._context.spawn(self._act(), "act")
        self._inbox.begin()
        self._context.spawn(end_expired_invitations(self._context), "end expired invitations")
        quotas = PayloadQuotas(self._context, self._events, self.parameters)
        self._context.spawn(quotas.watch(), "watch payload shares")
        self._context.spawn(CheckpointService(self._context).serve(), "serve checkpoints")
        self._context.spawn(self._pause_snapshots.serve(), "serve snapshots")
        self._slots.begin()
        self._checkpoints.keep(self.checkpoint_every_s)

    def checkpoint_every_s(self) -> float | None:
        return interval_s(self.core.state.spec, self.parameters(), self._context.write_budget, self._pinned)

    async def checkpoint(self) -> None:
        self._checkpoints.begin()
        await self._checkpoints.finish()

    async def drain(self, within_s: float) -> None:
        """Let merges and checkpoints that are under way finish; open nothing new."""
        if within_s <= 0:
            return
        self._events.put_nowait(Draining())
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                await self._drained.wait()
                await self.checkpoint()

    async def stop_deciding(self) -> None:
        """Stop deciding, once the batch in flight has reached the journal and event log or has timed out."""
        with suppress(TimeoutError):
            async with asyncio.timeout(LAST_WRITE_TIMEOUT_S):
                await self._deciding.acquire()

    async def record_shutdown(self) -> None:
        """Record a clean shutdown, so that the next leader need not suspect data loss after a server restart."""
        with suppress(LeadershipLost, WriteRefused, ServerError, *STALL):
            async with asyncio.timeout(LAST_WRITE_TIMEOUT_S):
                await self._context.writer.write(self._batch_writer.parting())
                await self._slots.part()

    def run_copy(self) -> RunCopy | None:
        """Capture the run if it has a model. Unstored decisions are included, because they are never undone."""
        state = self.core.state
        global_model = self.global_model
        if global_model.layout is None or not state.initialized:
            return None
        versions = global_model.matching([fragment.digest for fragment in state.fragments])
        if versions is None:
            return None
        return copy_run(
            state,
            global_model.layout,
            versions,
            self.stored_state(),
            global_model.description,
            self._tensor_fetcher(),
        )

    def stored_state(self) -> bytes:
        """Return the core's state and the curves, as a checkpoint has them."""
        return pack_stored(self.core.state, self._broadcast, self._clock.now, self.history)

    def _single_use_copy(self) -> RunCopy | None:
        if self.core.state.initialized:
            self._events.put_nowait(Snapshotted(self.core.state.tokens))
        run_copy = self.run_copy()
        if run_copy is None:
            return None
        return run_copy.single_use()

    def memory(self) -> Restored | None:
        """Return this process's copy of the run in the form of a loaded checkpoint."""
        run_copy = self.run_copy()
        if run_copy is None:
            return None
        return run_copy.restored(MEMORY)

    def _tensor_fetcher(self) -> Callable[[int, Version], Version]:
        """Return a function with which a checkpoint thread fetches remote tensors."""
        loop = asyncio.get_running_loop()
        global_model = self.global_model

        async def fetch(fragment: int, version: Version) -> Version:
            bring = partial(global_model.with_tensors, fragment, version)
            return await self._context.persist(bring, "fetch the model for a checkpoint", bounded=False)

        return lambda fragment, version: asyncio.run_coroutine_threadsafe(fetch(fragment, version), loop).result()

    def parameters(self) -> int:
        layout = self.global_model.layout
        if layout is None:
            return 0
        return sum(fragment.size for fragment in layout.fragments)

    def _members(self) -> set[str]:
        return {member.name for member in self.core.state.members.values()}

    # --- acting -------------------------------------------------------------------------------------------

    async def _act(self) -> None:
        await self._open()
        core = self.core
        planner = Planner()
        stored_at = self._clock.now
        while True:
            events = await self._next_events()
            async with self._deciding:
                now = self._clock.tick()
                for event in events:
                    planner.step(core, event, now)
                    if isinstance(event, Received) and isinstance(event.message, messages.Progress):
                        self._context.metrics.receive(event.message, now)
                    elif isinstance(event, Received) and isinstance(event.message, messages.Proposal):
                        self._pause_snapshots.note(event.message)
                self._checkpoints.hold(core.state)
                is_last = any(isinstance(event, Saved) and event.last for event in events)  # Nothing follows it.
                stores_everything = is_last or now - stored_at >= store_every(len(core.state.members))
                if stores_everything:
                    stored_at = now
                await self._carry_out(everything=stores_everything, events=events)
            if core.state.draining and not any(r.stage == "merging" for r in core.state.rounds.values()):
                self._drained.set()

    async def _open(self) -> None:
        """Tell the core how the term has begun, and make the term's first write."""
        core = self.core
        loaded = self._loaded
        context = self._context
        opening = self._batch_writer.opening(
            context.instance.run_id, loaded.restored, loaded.broadcast, loaded.replaced
        )
        if loaded.returned is not None:
            core.step(Returned(loaded.returned), self._clock.now)
        if loaded.redefined is not None:
            log.warning("%s", loaded.redefined)
            core.step(Redefined(loaded.redefined), self._clock.now)
        core.step(Started(context.fresh, init_given=context.init is not None), self._clock.now)
        async with self._deciding:
            await self._carry_out(everything=True, begun=opening, unlogged=loaded.unlogged)
        await self._checkpoints.resume(core.state)
        self.has_stored = True
        if core.state.stopped:  # A stop during our standby applies to us too.
            self._checkpoints.begin(last=True)
        if context.init is not None and not core.state.initialized:
            self._background.initialize_from_file(context.init)

    async def _next_events(self) -> list[Event]:
        """All events that wait. If a timer is due, the streams are read to their end first."""
        next_at = self._timers.next_at
        now = self._clock.now
        if next_at is None:
            wait_s = BLOCK_S
        else:
            wait_s = max(0.0, min(BLOCK_S, next_at - now))
        if self._events.empty() and wait_s > 0:
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    return self._queued_events(await self._events.get())
        fired = self._timers.pop_due(self._clock.tick())
        if not fired:
            return self._queued_events(None)
        await self._inbox.drain()
        return [*self._queued_events(None, most=None), *fired]

    def _queued_events(self, first: Event | None, most: int | None = MAX_EVENTS_PER_BATCH) -> list[Event]:
        events = [first] if first is not None else []
        while (most is None or len(events) < most) and not self._events.empty():
            events.append(self._events.get_nowait())
        return events

    async def _carry_out(
        self,
        *,
        everything: bool = False,
        events: Sequence[Event] = (),
        begun: Transaction | None = None,
        unlogged: Sequence[LoggedEvent] = (),
    ) -> None:
        """Store the batch of these `events`, and apply its effects. `BatchWriter` gets `begun` and `unlogged`."""
        batch = self.core.take(everything=everything)
        if batch is None:
            return
        now = self._clock.now
        # A fragment's next merge builds on the version that this batch commits, which is installed only afterwards.
        committed = {i.fragment for i in batch.instructions if isinstance(i, do.Commit)}
        later_merges = []
        for instruction in batch.instructions:
            if isinstance(instruction, do.Merge) and instruction.fragment in committed:
                later_merges.append(instruction)
            else:
                self._start_at_once(instruction, now)
        if not batch.writes or only_collects_answers(events, batch):
            self._postponed += [i for i in batch.instructions if isinstance(i, do.Consume)]
            self.core.stored(batch, self._broadcast, now)
            return
        if batch.everything:
            self.global_model.bottleneck = self._bottleneck.finding(self.core.state)
        whole = replace(batch, instructions=(*self._postponed, *batch.instructions)) if self._postponed else batch
        self._postponed = []
        transaction, logged_events = self._batch_writer.describe(whole, now, begun, unlogged)
        self._context.event_log.unstored = logged_events
        if any(isinstance(i, do.Commit) for i in batch.instructions):
            fail_at("before commit")
        restoring = begun is not None and self._loaded.restored is not None
        names_versions = restoring or any(isinstance(i, do.Birth) for i in batch.instructions)
        began = time.monotonic()
        self._broadcast = (await self._store(transaction, names_versions=names_versions)).broadcast
        self._context.event_log.unstored = []
        if batch.everything and self._batch_writer.shown is not None:
            self._context.metrics.stored(self._batch_writer.shown)
        self._record(logged_events)
        self._follow_up(batch, time.monotonic() - began)
        for merge in later_merges:
            self._start_at_once(merge, now)
        self.core.stored(batch, self._broadcast, now)

    def _start_at_once(self, instruction: do.Instruction, now: float) -> None:
        match instruction:
            case do.SetTimer():
                self._timers.set(instruction, now)
            case do.Drop(sender=sender, entry=entry):
                self.global_model.drop(sender, entry)
            case do.Merge() if self._drained.is_set():
                pass  # The last checkpoint would lack it. The next leader merges the same contributions.
            case do.Fetch() | do.Merge() | do.FetchInit() | do.SumGradients() | do.FetchSnapshot():
                self._background.begin(instruction)

    def _record(self, events: list[LoggedEvent]) -> None:
        event_log = self._context.event_log
        for event in events:
            event_log.append(event)
            self._context.metrics.event(event, self._clock.now)
            log_event(event, self._context.writer.epoch)
        event_log.flush()
        if events:
            self._context.changed.set()

    def _follow_up(self, batch: Decisions, write_s: float) -> None:
        """Apply the effects of a stored batch."""
        for instruction in batch.instructions:
            match instruction:
                case do.Commit():
                    new = self.global_model.prepared[instruction.round]
                    self._bottleneck.committed(instruction.fragment, new.merge_s, new.upload_s + write_s)
                    self.global_model.install(instruction.fragment, instruction.round, instruction.version - 1)
                    fail_at("after commit")
                case do.Birth():
                    self.global_model.install_initial()
                case do.CloseBooks(last_of_name=True, name=name) | do.ForgetInbox(name=name):
                    self._inbox.inboxes.forget(name)
                case do.Send(message=messages.Welcome(name=name)):
                    self._inbox.inboxes.follow(name, self._members())
                case do.Checkpoint(command=command, last=last):
                    self._checkpoints.begin(command, last=last)
                    job = self.core.state.job
                    if last and not command and self._context.stay and job is not None and job.closed:
                        self._events.put_nowait(Reopened())
                case do.Note(what="evaluated", details=details):
                    self._checkpoints.score(details["tokens"], details["loss"], details.get("score"))
                case do.PublishBest():
                    self._checkpoints.publish_best()
                case do.Ended():
                    self._context.stopped.set()

    async def _store(self, transaction: Transaction, *, names_versions: bool) -> Written:
        """Write until it is stored. Payloads that expired during an outage are uploaded again. `names_versions`: the
        transaction names the current versions for the first time, as for the initial model."""
        context = self._context
        while True:
            try:
                with context.metrics.writing.time():
                    return await context.persist(lambda: context.writer.write(transaction), "write")
            except WriteRefused as error:
                if not isinstance(error, PayloadMissing):
                    raise ServerChanged(f"another process wrote to the run ({error})") from None
                log.warning("%s: uploading again", error)
                await self._upload_again(with_current=names_versions)

    async def _upload_again(self, *, with_current: bool) -> None:
        """Upload only the versions that the transaction will keep: a TTL on any other would delete the model."""
        context = self._context
        global_model = self.global_model
        versions = list(global_model.prepared.values())
        if with_current:
            versions += global_model.versions
            if global_model.uncommitted is not None:
                versions += global_model.uncommitted.versions
        claims = [claim for version in versions for claim in version.claims.values()]
        async with global_model.blobs.keeping(claims, global_model.spec.limits.blob_ttl_s):
            for version in versions:
                await context.persist(partial(global_model.upload_again, version), "upload", bounded=False)
        context.writer.lasting.clear()  # They have a TTL again.


def _core(context: Context, state: State) -> Core:
    if context.journal is None:
        return Core(state)
    return JournaledCore(state, context.journal, f"epoch {context.writer.epoch}")
