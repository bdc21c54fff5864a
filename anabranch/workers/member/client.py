"""The torch-free client: a membership that outlives incarnations. Hundreds of clients fit in one process.

The client owns all connections. It passes incoming messages to the `Learner` and sends the training thread's
contributions. Neither side blocks the other.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from typing import Any

from anabranch._util.loops import leaf, run_async
from anabranch._util.system.memory import resident_bytes
from anabranch._version import VERSION
from anabranch.errors import CommandRefused, LayoutMismatch, MalformedMessage, MemberRefused, ServerError
from anabranch.merge.fragments import Layout
from anabranch.queue.client.preflight import check_server
from anabranch.queue.client.releases import check_leader
from anabranch.queue.client.retries import REPLY_S, STALL
from anabranch.queue.client.server_errors import is_unanswered, out_of_reach
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol import messages
from anabranch.queue.protocol.records import RunRecord, no_such_run, other_release, read_view
from anabranch.serving.readings import Source
from anabranch.workers.member.connection import RunConnection
from anabranch.workers.member.heartbeat import Heartbeats, Vitals
from anabranch.workers.member.incarnation import Incarnation
from anabranch.workers.member.lasting_state import IncarnationEnded, LastingState
from anabranch.workers.member.log_lines import EVERY_S, MemberLog, Waiting
from anabranch.workers.member.registration import REPEAT_S, AcceptedRegistration, Identity, Registration, is_beside
from anabranch.workers.member.steps.data_ranges import DataFeed
from anabranch.workers.member.versions.adoption import ParameterStore

log = logging.getLogger("anabranch.worker")

LEAVE_S = 10.0  # time for the last contributions and the leave message
DRAINED_LEAVE_S = 600.0  # the same for a drained member, which has no deadline
FAREWELL_S = 3.0  # the part of that time reserved for the leave message, at most half


def farewell_s(within_s: float) -> float:
    return min(FAREWELL_S, within_s / 2)


def read_run_record(url: RunUrl) -> RunRecord:
    """The run's definition; waits until a synchronizer has written it. Not inside an event loop."""

    async def read() -> RunRecord:
        async with AsyncExitStack() as stack:
            return await Client(url, Identity("reader")).open(stack)

    return run_async(read())


class Client:
    """One member of a run: a worker or an evaluator. It registers again whenever the run has lost it.

    Its owner calls it in the I/O thread, in this order:

    1. `open` connects, and returns the run's definition, from which the owner builds its parameter store.
    2. `serve` registers, and runs one `Incarnation` after another, with heartbeats. It returns when the run stops.
    3. `leave` may be called while `serve` runs, or after it. It sends the last contributions and the leave message.

    The training thread may read the properties, `current` and `joined`, and it writes `vitals`. It reaches
    `progressed` and `feed` only through the event loop.
    """

    def __init__(
        self,
        url: RunUrl,
        identity: Identity,
        *,
        on_change: Callable[[], None] = lambda: None,
        warm_start: bool = False,
        serving: Source | None = None,
        description: Mapping[str, Any] | None = None,
        on_initialized: Callable[[RunRecord], None] = lambda _: None,
        server_wait_s: float = 0.0,
        has_own_weights: bool = False,
        may_start_ahead: bool = False,
    ) -> None:
        """Prepare a client without connecting.

        Args:
            url: The run's URL.
            identity: What this member tells the run about itself.
            on_change: Called in the I/O thread when a call, a version or the end of the run arrives.
            warm_start: Whether to ask a peer for its optimizer state.
            serving: The source of this machine's inference load.
            description: Describes the model for comparisons and exports, if this member supplies it.
            on_initialized: Called in the I/O thread when the run gets its initial model.
            server_wait_s: How long `open` waits for a server that is not up yet.
            has_own_weights: Whether to download only the parts of version 0 that differ from the store's weights.
            may_start_ahead: Whether to train while the initial model is uploaded (`versions/initial_model.py`).
        """
        self._server_wait_s = server_wait_s
        self.identity = identity
        self.connection = RunConnection.to(url, identity.name)
        vitals = Vitals()
        self.vitals = vitals
        self.is_host_lost = False  # Any thread may set this. The session is then going to move to another host.
        self._serving = serving
        self.waiting = Waiting()
        self._member_log = MemberLog(self.vitals)
        self._sizes: list[int] = []
        self.current: Incarnation | None = None  # the latest incarnation; active only while `joined` is set
        self._lasting = LastingState(
            on_change,
            warm_start,
            description=description or {},
            on_initialized=on_initialized,
            is_idle=lambda: vitals.idle,
            has_own_weights=has_own_weights,
            may_start_ahead=may_start_ahead,
        )
        self.joined = self._lasting.joined
        self.range_requests = self._lasting.range_requests
        self.facts = self._lasting.facts
        self.fact_pages = self._lasting.fact_pages
        self._new_incarnation = partial(Incarnation, self.connection, self._lasting)
        self._heartbeats = Heartbeats(
            self.connection, self._progress, lambda: self.paused, self._round_spacing_s, self._awaited_transfer_s
        )

    @property
    def incarnation(self) -> int:
        """The latest incarnation number, or 0 before joining."""
        if self.current is not None:
            return self.current.number
        return 0

    @property
    def tokens(self) -> int:
        """The last known number of globally merged tokens."""
        return self._lasting.tokens

    @property
    def job(self) -> messages.JobStatus | None:
        """The last announcement of the run's job."""
        return self._lasting.job

    @property
    def deal(self) -> messages.Deal | None:
        """The last order for the run's job, if that is in lockstep."""
        return self._lasting.deal

    @property
    def summed(self) -> tuple[messages.Summed, ...]:
        """The fragments of that deal's sum that are ready."""
        return self._lasting.summed

    @property
    def paused(self) -> bool:
        return self._lasting.paused

    @property
    def stopped(self) -> str | None:
        """The reason, once the run is over."""
        return self._lasting.stopped

    @property
    def over(self) -> str | None:
        """The reason to stop training: the run ended, or an operator drained this member."""
        return self._lasting.stopped or self._lasting.dismissed

    @property
    def is_drained(self) -> bool:
        """Whether an operator has taken this member out of a run that goes on."""
        return self.over is not None and self.stopped is None

    @property
    def bytes_sent(self) -> int:
        """The size of the contributions' payloads that this member has sent."""
        return self._lasting.bytes_sent

    def count_sent(self, size: int) -> None:
        """Add a gradient's payload to `bytes_sent`."""
        self._lasting.count_sent(size)

    def figures(self) -> dict[str, float | None]:
        """Return the current metrics, named as in `metrics.py`. Thread-safe."""
        incarnation = self.current
        vitals = self.vitals
        ledger = incarnation.ledger if incarnation is not None else None
        return {
            "joined": float(self.joined.is_set() and self.over is None),
            "steps_total": ledger.steps if ledger is not None else None,
            "tokens_trained_total": ledger.processed if ledger is not None else None,
            "step_seconds": vitals.step_s or None,
            "loss": vitals.loss,
            "training_seconds_total": vitals.train_s,
            "resting_seconds_total": vitals.rest_s,
            "sent_bytes_total": self.bytes_sent,
            "memory_bytes": resident_bytes() or None,
            "pressure_ratio": vitals.load.pressure if vitals.load is not None else None,
        }

    # --- lifecycle ----------------------------------------------------------------------------------------

    async def open(self, stack: AsyncExitStack) -> RunRecord:
        """Connect, check the server and read the run's definition; waits until a synchronizer has written it."""
        connection = self.connection
        connection.close_with(stack)
        await self._await_server()
        await check_server(connection.redis, connection.url, patient=True)
        while (record := await connection.read_run()) is None or not record.is_of_this_release:
            await self._explain_wait(record)
            await asyncio.sleep(REPEAT_S)
        self.waiting.over()
        return record

    async def _explain_wait(self, record: RunRecord | None) -> None:
        """Say why no synchronizer of this release leads the run. Raises `SchemaMismatch` if another release does."""
        connection = self.connection
        if record is not None:
            check = partial(check_leader, connection.redis, connection.keys, record)
            await connection.persist(check, "read the run", bounded=False)
            self.waiting.on(f"a synchronizer of anabranch {VERSION}; the run's last one had {record.release}")
        elif not self.waiting.what or self.waiting.due:  # list other runs only when the line will be logged
            other_runs = await connection.persist(
                partial(no_such_run, connection.redis, connection.keys.run), "look for runs"
            )
            self.waiting.on(f"{other_runs}. Start it with `anabranch up` or `synchronizer`, or check ?run=")

    async def _await_server(self) -> None:
        """Wait until the server answers. `check_server` reports the errors that waiting cannot fix."""
        until = time.monotonic() + self._server_wait_s
        while time.monotonic() < until:
            try:
                async with asyncio.timeout(REPLY_S):
                    await self.connection.redis.ping()
                return
            except (CommandRefused, *STALL) as error:
                if isinstance(error, CommandRefused) or not is_unanswered(error):
                    return
                self.waiting.on(f"{self.connection.url.redacted}: {out_of_reach(error)}")
            await asyncio.sleep(REPEAT_S)

    async def serve(self, record: RunRecord, store: ParameterStore, layout: Layout) -> None:
        """Register and participate until the run stops or `leave` is called. Raises `MemberRefused`."""
        self._sizes = [fragment.size for fragment in layout.fragments]
        try:
            async with asyncio.TaskGroup() as tasks:
                heartbeats = tasks.create_task(
                    self._send_heartbeats(record.spec.workers.heartbeat_s), name="client: heart"
                )
                reporter = tasks.create_task(self._log_progress(), name="client: log progress")
                load_watcher = tasks.create_task(
                    self._watch_inference_load(record.spec.workers.heartbeat_s), name="client: watch load"
                )
                while await self._run_incarnation(record, store, layout):
                    pass
                heartbeats.cancel()
                reporter.cancel()
                load_watcher.cancel()
        except BaseExceptionGroup as group:
            raise leaf(group) from group
        finally:
            if self.stopped is None:  # else a last step may be under way, and `leave` comes after it
                self._log_summary("ended")

    async def _watch_inference_load(self, every_s: float) -> None:
        if self._serving is not None:
            from anabranch.serving.observer import watch

            await watch(self._serving, every_s, partial(setattr, self.vitals, "load"))

    async def _log_progress(self) -> None:
        while True:
            await asyncio.sleep(EVERY_S)
            current = self.current
            if current is not None and self.joined.is_set():
                line = self._member_log.line(current.ledger, self._sizes, run_tokens=self.tokens, paused=self.paused)
                if line is not None:
                    log.log(self._totals_level, "%s", line)

    @property
    def _totals_level(self) -> int:
        """A script's job counts steps, and its trainer shows them."""
        if self.job is not None and self.job.recipe.is_of_a_script:
            return logging.DEBUG
        return logging.INFO

    def _log_summary(self, why: str) -> None:
        if self.current is not None and self.joined.is_set():
            ledger = self.current.ledger
        else:
            ledger = None
        self._member_log.summary(ledger, self._sizes, self.bytes_sent, why, self._totals_level)

    async def _run_incarnation(self, record: RunRecord, store: ParameterStore, layout: Layout) -> bool:
        """Run one incarnation from registration to its end. Returns False once the run has stopped."""
        # Settings may have changed since `record` was read.
        record = await self._same_run(record)
        admission = await self._register(record, layout)
        if isinstance(admission, messages.Stop):
            self._lasting.stop(admission.reason)
            return False
        await self._same_run(record)
        try:
            async with asyncio.TaskGroup() as tasks:
                incarnation = self._new_incarnation(admission, store, layout, tasks)
                self.current = incarnation
                await incarnation.follow()
                raise IncarnationEnded("the run has stopped")
        except BaseExceptionGroup as group:
            over = leaf(group)
            if not isinstance(over, IncarnationEnded):
                raise
        if self.stopped is not None:
            return False
        self.joined.clear()
        self._member_log.over(incarnation.ledger, self._sizes)
        log.warning("incarnation %d ended (%s): joining again", incarnation.number, over)
        self.range_requests.end()
        self._lasting.wants_warm_start = not incarnation.warm_start.over
        if over.must_tell_run:
            reason = str(over)[: messages.REASON_LIMIT]
            await incarnation.post(messages.Farewell(incarnation=incarnation.number, reason=reason))
        return True

    async def _register(self, record: RunRecord, layout: Layout) -> AcceptedRegistration | messages.Stop:
        """Register, unless the run has stopped after its job. Its model can then be read without a synchronizer."""
        finished = messages.Stop(reason="the run's job is already finished")
        if await self._job_is_finished():
            return finished
        try:
            beside = record.layout is None and await is_beside(self.connection.url)
            identity = replace(self.identity, beside=beside)
            answer = await Registration(self.connection, record, identity, layout, self.waiting).answer()
        except MemberRefused as error:
            if isinstance(error, LayoutMismatch) or not await self._job_is_finished():
                raise
            return finished
        if isinstance(answer, messages.Stop) and await self._job_is_finished():
            return finished
        return answer

    async def _job_is_finished(self) -> bool:
        connection = self.connection
        try:
            view = await connection.persist(partial(read_view, connection.redis, connection.keys, 0, 0), "read state")
        except MalformedMessage:  # A member reports damaged state once it has registered.
            return False
        if view is None or not view.head.stopped or view.head.job is None or view.head.job.stage != "trained":
            return False
        self._lasting.job = view.head.job
        self._lasting.tokens = view.head.tokens
        return True

    async def _same_run(self, record: RunRecord) -> RunRecord:
        """Re-read the run's record, and raise `MemberRefused` if its definition changed. A damaged record is ignored,
        because it is only rewritten in the next leader term, possibly weeks later."""
        try:
            current = await self.connection.read_run() or record
        except MalformedMessage as error:
            log.warning("%s: using the previously read record", error)
            return record
        if not current.is_of_this_release:
            raise other_release(current.release)
        if current.job != record.job:
            raise MemberRefused(
                f"job {record.job} ended while {self.connection.name!r} was out of reach, and the host has begun job "
                f"{current.job}: start this process again"
            )
        if not current.defines_same(record):
            raise MemberRefused(
                f"the definition of run {self.connection.keys.run!r} has changed since {self.connection.name!r} "
                "began to join: restart this process"
            )
        return current

    def feed(self, feed: DataFeed) -> None:
        """Ask for data ranges from now on. Call it in the I/O thread, once the run is joined."""
        if self.current is not None:
            self.range_requests.use(feed, self.current.ledger)

    async def leave(self, reason: str, within_s: float = LEAVE_S) -> None:
        """Send queued contributions and the final counters. Uploads not done in about `within_s` are discarded."""
        incarnation = self.current
        if incarnation is None or not self.joined.is_set():
            return
        await incarnation.finish(within_s - farewell_s(within_s))
        message = incarnation.farewell(reason)
        try:
            async with asyncio.timeout(farewell_s(within_s)):
                await self._heartbeats.report()
                await incarnation.post(message)
        except (ServerError, *STALL) as error:
            log.warning("could not send the leave message: %s", str(error) or "the server does not answer")
        self._log_summary(f"left ({reason})")

    # --- heartbeats ---------------------------------------------------------------------------------------

    @property
    def will_report(self) -> bool:
        """Whether `progressed` would change nothing. Any thread may ask."""
        return self._heartbeats.due.is_set()

    def progressed(self) -> None:
        """The training side made a step: report soon. Call it in the I/O thread."""
        self._heartbeats.due.set()

    def _round_spacing_s(self) -> float:
        if self.current is not None:
            return self.current.learner.round_spacing_s
        return math.inf

    def _awaited_transfer_s(self) -> float:
        if self.current is not None and self.vitals.idle:
            return self.current.transfers.transfer_s
        return 0.0

    async def _send_heartbeats(self, heartbeat_s: float) -> None:
        await self._heartbeats.connect()
        await self.joined.wait()
        await self._heartbeats.beat(heartbeat_s)

    def _progress(self) -> bytes | None:
        incarnation = self.current
        if incarnation is None or not self.joined.is_set():
            return None
        message = self.vitals.message(
            incarnation.number,
            incarnation.learner,
            bytes_sent=self.bytes_sent,
            memory_bytes=resident_bytes(),
            transfer_s=incarnation.transfers.transfer_s,
            uploading=incarnation.outbox.is_uploading,
            downloading=incarnation.is_downloading,
        )
        return self.connection.encode(message)
