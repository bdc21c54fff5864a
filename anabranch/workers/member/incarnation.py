"""An incarnation: one membership in a run, from admission to removal. Runs in the I/O thread.

It follows the broadcast, downloads versions, sends contributions and keeps the token ledger. If it ends while the
process is alive, `follow` raises `Over` and the client registers again.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from anabranch._util.values import brief
from anabranch.errors import MalformedMessage, MessageError
from anabranch.merge.fragments import Layout
from anabranch.queue.protocol import messages
from anabranch.queue.protocol.records import FragmentRecord, RunRecord, RunView, read_view
from anabranch.spec import JOB
from anabranch.workers.member.connection import RunConnection
from anabranch.workers.member.learner import Learner, NewVersion
from anabranch.workers.member.registration import AcceptedRegistration, refusal
from anabranch.workers.member.results import Results
from anabranch.workers.member.steps.data_ranges import RangeRequests
from anabranch.workers.member.updates.ledger import Ledger
from anabranch.workers.member.updates.outbox import Outbox
from anabranch.workers.member.updates.packed import PackedVersion
from anabranch.workers.member.updates.transfers import Transfers
from anabranch.workers.member.versions.adoption import ParameterStore, adoption_of
from anabranch.workers.member.versions.downloads import Fetcher
from anabranch.workers.member.versions.initial_model import InitialUpload, OwnWeights
from anabranch.workers.member.versions.leftovers import Leftovers
from anabranch.workers.member.versions.warm_start import WarmStart

log = logging.getLogger("anabranch.worker")

BLOCK_MS = 1000
UNREADABLE_HEARTBEATS = 3


class Over(Exception):
    """Ends the incarnation and its tasks, but not the process."""

    def __init__(self, reason: str, *, unknown: bool = False) -> None:
        """`unknown` is true if the run has yet to be told."""
        super().__init__(reason)
        self.unknown = unknown


@dataclass
class LastingState:
    """Run status and callbacks that outlive an incarnation."""

    on_change: Callable[[], None]  # a call, a version or the end of the run arrived
    wants_warm_start: bool
    joined: asyncio.Event = field(default_factory=asyncio.Event)  # stays set after the run stops
    range_requests: RangeRequests = field(default_factory=RangeRequests)
    tokens: int = 0  # global tokens applied
    job: messages.JobStatus | None = None  # the last announcement
    facts: dict[str, bytes] = field(default_factory=dict)  # of the job, as far as they were heard
    fact_pages: dict[int, int] = field(default_factory=dict)  # by page that was heard: how many pages there were
    paused: bool = False
    stopped: str | None = None  # reason, once the run is over
    dismissed: str | None = None  # reason, once an operator wants this process to leave
    bytes_sent: int = 0  # payloads of contributions
    description: Mapping[str, Any] = field(default_factory=dict)  # sent with the initial model, if this supplies it
    on_initialized: Callable[[RunRecord], None] = lambda _: None  # called when a run without a model gets its first
    has_own_weights: bool = False  # whether the store still holds the script's weights, which may be version 0
    may_start_ahead: bool = False  # whether it may train while the initial model is uploaded
    weights: OwnWeights = field(default_factory=OwnWeights)

    def stop(self, reason: str) -> None:
        self.stopped = reason
        self.on_change()

    def dismiss(self, reason: str) -> None:
        log.info("asked to leave: %s", reason)
        self.dismissed = reason
        self.on_change()

    def sent(self, size: int) -> None:
        self.bytes_sent += size


class Incarnation:
    """Starts sending on construction. `follow` does everything else."""

    def __init__(
        self,
        connection: RunConnection,
        process: LastingState,
        admission: AcceptedRegistration,
        store: ParameterStore,
        layout: Layout,
        tasks: asyncio.TaskGroup,
    ) -> None:
        self.number = admission.number
        self.nonce = admission.nonce
        self.record = admission.record
        spec = self.record.spec
        self.settings = spec  # follows changes of the `JOB` settings
        self.evaluation: messages.Evaluate | None = None  # a request for the training thread
        self.ledger = Ledger(len(layout.fragments))
        exact = [fragment.exact for fragment in layout.fragments]
        self.learner = Learner(store, adoption_of(spec.workers), self.ledger, spec.workers.codec, exact=exact)
        self.learner.pushes_buffers = not re.match(r"0\.[0-7]\.", self.record.release)
        self.transfers = Transfers([fragment.size for fragment in layout.fragments])
        self.outbox = Outbox(
            connection,
            connection.payloads(self.record),
            self.number,
            self.ledger,
            self.post,
            spec.limits.blob_ttl_s,
            process.sent,
            self._network_free,
            self.transfers,
        )
        self.warm_start = WarmStart(
            connection, self.number, self.post, process.on_change, wished=process.wants_warm_start
        )
        self._connection = connection
        self._process = process
        self._broadcast = admission.broadcast
        self._store = store
        self._layout = layout
        self._tasks = tasks
        self._fetcher = Fetcher(
            connection,
            layout.fragments,
            self._newest,
            self._deliver,
            tasks,
            spec.limits.superseded_ttl_s,
            self.transfers,
            differences=spec.workers.broadcast == "int4",
            packed=self.learner.packed is not None,
            prepare=self.learner.expect,
            own=store.initial if process.has_own_weights else None,
        )
        process.has_own_weights = False  # A later incarnation would read them during a training step.
        self._timeline = ""  # of the versions we follow
        self._upload = InitialUpload(connection, self.record, layout, store, process.weights)
        self._offering: asyncio.Task[None] | None = None  # version 0
        self._starting_ahead: asyncio.Task[None] | None = None
        self._is_in_job = False  # Until then, a head start's job may still be forgotten.
        self.has_model = False  # whether the run has one
        self._leaving = False
        self._sending = tasks.create_task(self.outbox.run(), name="client: send")
        self._results = Results(partial(connection.post_all, schema=self.record.schema), tasks)
        self._background: list[asyncio.Task[None]] = []  # background tasks that leaving does not wait for
        process.range_requests.begin(self.ledger)

    async def post(self, message: messages.Message) -> None:
        await self._connection.post(message, self.record.schema)

    def send_result(self, result: messages.Message) -> None:
        if not self._sending.done() and not self._sending.cancelling():  # otherwise the incarnation has ended
            self._results.submit(result)

    # --- following the broadcast --------------------------------------------------------------------------

    async def follow(self) -> None:
        """Load `state`, then follow the broadcast until the run stops. Raises `Over` if the incarnation ends."""
        snapshot = await self._snapshot()
        if snapshot is not None:
            await self._take_state(snapshot)
        self._process.joined.set()
        self._start_background()
        while self._process.stopped is None:
            entries = await self._broadcast.read(BLOCK_MS)
            if self._broadcast.cut_off:
                await self._start_over()
                continue
            for number, message in entries:
                read = self.ledger.last_read
                if number > read + 1 or getattr(message, "timeline", self._timeline) != self._timeline:
                    log.debug("broadcast went from %d to %d: reading the state again", read, number)
                    await self._start_over()
                    break
                if number > read or isinstance(message, messages.Call | messages.Setting | messages.Evaluate):
                    await self._take(message)  # `state` already covers the other older entries
                self.ledger.read(number)

    def _start_background(self) -> None:
        process = self._process
        warm = self.warm_start
        process.range_requests.wake()
        asking = process.range_requests.ask(self.number, self._request_ranges, self.record.spec.workers.heartbeat_s)
        self._spawn("ask for data", asking)
        warm.over = warm.over or not process.tokens
        if not warm.over:
            self._spawn("seek a warm start", warm.seek(self._layout.fragments))
        self._spawn("serve warm starts", warm.serve())

    def _spawn(self, what: str, work: Coroutine[Any, Any, None]) -> None:
        self._background.append(self._tasks.create_task(work, name=f"client: {what}"))

    async def _start_over(self) -> None:
        """Resynchronize from `state`, which covers all earlier broadcast entries."""
        await self._broadcast.to_end()
        await self._catch_up()
        with suppress(MessageError):  # A changed setting may be among the missed entries.
            record = await self._connection.read_run()
            if record is not None:
                self.settings = record.spec

    async def _take(self, message: messages.Message) -> None:
        process = self._process
        match message:
            case messages.Call():
                self._on_call(message)
            case messages.Merged() if message.timeline != self._timeline:
                await self._catch_up()
            case messages.Merged():
                process.tokens = message.tokens
                self._settle(message.verdicts)
                record = FragmentRecord(message.version, message.claim, message.timeline, message.difference)
                self._fetcher.want(message.fragment, record)
            case messages.Verdicts():
                self._settle(message.verdicts)
            case messages.Recall() if self.number in message.incarnations:
                self._fetcher.defer(False)
            case messages.Resend() if message.incarnation == self.number:
                await self.outbox.send_again(message.fragment, message.base, message.parcel)
            case messages.Leave() if message.incarnation == self.number:
                process.dismiss(message.reason)
            case messages.Leases() if message.incarnation == self.number:
                process.range_requests.answered(message)
            case messages.Evaluate() if message.incarnation == self.number:
                self.evaluation = message
                process.on_change()
            case messages.JobStatus() if self.has_model or self._shares_head_start(message):
                process.job = message
            case messages.Facts() if self.has_model or self._is_in_job:
                process.facts |= message.facts
                if message.page is not None:
                    process.fact_pages[message.page] = message.pages
            case messages.Setting() if message.key in JOB:
                self.settings = self.settings.changed(message.key, message.value)
            case messages.SendState() | messages.PeerState():
                self.warm_start.receive(message)
            case messages.SendInit():
                self._on_init_request(message)
            case messages.Born():
                await self._catch_up()
            case messages.Refused() if message.nonce == self.nonce:
                raise await refusal(self._connection, self._layout, message)
            case messages.Closed() if self.number in message.incarnations and not self._leaving:
                raise Over(message.reason)
            case messages.Pause() | messages.Resume():
                process.paused = isinstance(message, messages.Pause)
            case messages.Stop():
                process.stop(message.reason)

    def _on_call(self, call: messages.Call) -> None:
        self.learner.receive(call)
        self._fetcher.defer(self.number in call.deferred and not self._leaving)
        self._be_distant(self.number in call.distant)
        if self.number not in call.called:
            return
        answer = self.learner.call(call)
        if answer is not None:
            self.outbox.submit(answer)
        else:
            self._process.on_change()

    async def _snapshot(self) -> RunView | None:
        """Read `state`, retrying while it is damaged. The leader rewrites the shared part at the next change, and
        this member's part for its next incarnation."""
        keys = self._connection.keys
        count = len(self._layout.fragments)
        heartbeat_s = self.record.spec.workers.heartbeat_s
        read = partial(read_view, self._connection.redis, keys, count, self.number, self.nonce)
        for attempt in range(2 * UNREADABLE_HEARTBEATS):
            try:
                return await self._connection.persist(read, "read state")
            except MalformedMessage as error:
                damage = error
            if attempt == 0:
                log.warning("the run's stored state is damaged (%s): retrying", damage)
            await asyncio.sleep(heartbeat_s / 2)
        raise Over(f"the run's stored state is still damaged: {damage}", unknown=True)

    async def _catch_up(self) -> None:
        """After a gap in the broadcast: take outcomes, versions and calls from `state`, and send the rest again."""
        snapshot = await self._snapshot()
        if snapshot is None:
            return
        reason = self._lost_head_start(snapshot) or self.learner.lost_to(snapshot, self._timeline)
        if reason is None:
            self.learner.switch_timeline(snapshot.head.timeline)
            self._fetcher.defer(False)  # a recall may be among what was missed
            await self._take_state(snapshot)
            for call in snapshot.head.calls:  # their entries may be among those that were missed
                if not self.outbox.sent(call.fragment, call.base):
                    self._on_call(call)
            return
        self._on_head(snapshot.head)
        if not self._leaving:
            raise Over(reason, unknown=snapshot.own is not None)

    def _on_head(self, head: messages.Head) -> None:
        self._process.tokens = head.tokens
        self._process.paused = head.paused
        self._process.job = head.job
        if head.stopped:
            self._process.stop("the run has stopped")

    async def _take_state(self, snapshot: RunView) -> None:
        head = snapshot.head
        own = snapshot.own
        restored = self._timeline not in ("", head.timeline)
        # Await nothing until the outcomes are settled: a heartbeat would report the new timeline with old counts.
        self._on_head(head)
        if not (snapshot.fragments or (head.job is not None and self._shares_head_start(head.job))):
            self._process.job = None
            if head.job is None and head.asked_init not in (0, self.number):
                self._note_other_upload()
        same = self._timeline == head.timeline
        self._timeline = head.timeline
        self.learner.switch_timeline(head.timeline)
        self._settle(own.outcomes if own is not None else [])
        if own is not None and own.leave and self._process.dismissed is None:
            self._process.dismiss(own.leave)
        self.ledger.read(snapshot.broadcast, anew=not same)
        self._process.range_requests.caught_up(own.leases if own is not None else [], same_timeline=same)
        if restored:
            with suppress(MessageError):
                await self._connection.read_run()  # a restored run may keep payloads on other nodes
        if snapshot.fragments and not self.has_model:
            self._on_model(snapshot)
        elif head.asked_init == self.number:
            self._answer_init()
        for fragment, record in enumerate(snapshot.fragments):
            held = self.ledger.version(fragment)
            went_back = same and record.version < held  # the leader has yet to notice lost writes
            if not went_back and not self.learner.holds(fragment, record.version, record.theta.digest):
                self._fetcher.want(fragment, record)
        await self.outbox.send_all_again()

    def _settle(self, verdicts: list[messages.Verdict]) -> None:
        done = self.outbox.settle(verdicts)
        if done:
            self._tasks.create_task(self.outbox.discard(done), name="client: drop payloads")

    async def _report_initialized(self) -> None:
        with suppress(MessageError):  # nothing depends on it
            record = await self._connection.read_run()
            if record is not None:
                self._process.on_initialized(record)

    # --- payloads -----------------------------------------------------------------------------------------

    async def _newest(self, fragment: int) -> FragmentRecord | None:
        snapshot = await self._snapshot()
        if snapshot is not None and snapshot.fragments:
            return snapshot.fragments[fragment]
        return None

    def _be_distant(self, distant: bool) -> None:
        self.learner.upload_s = self.transfers.upload_s
        if distant != self.learner.distant:
            self.learner.distant = distant
            takes = f"a part of the model takes {brief(self.transfers.transfer_s)} s on this network"
            log.info("%s: the others %s for this worker", takes, "no longer wait" if distant else "wait again")

    def _network_free(self) -> None:
        self.learner.network_free(self._fetcher.coming)
        if self.learner.distant:
            self._process.on_change()

    def _deliver(self, version: NewVersion) -> None:
        self.learner.offer(version)
        self._process.on_change()

    # --- the initial model --------------------------------------------------------------------------------

    def _on_init_request(self, request: messages.SendInit) -> None:
        if self._connection.name in request.together:
            self._upload.together = request.together
        if request.incarnation == self.number:
            self._answer_init()
        else:
            self._note_other_upload()

    def _answer_init(self) -> None:
        """Send the initial model once, although the request may arrive both by message and in `state`."""
        if self._offering or self.has_model:
            return
        offer = self._upload.offer(self.number, self._process.description, self.post)
        self._offering = self._tasks.create_task(offer, name="client: send version 0")
        self._start_ahead(self._upload.start_ahead)

    def _shares_head_start(self, job: messages.JobStatus) -> bool:
        """Whether this worker trains the job of a run without a model. If not, it tries to join that job."""
        self._is_in_job |= bool(self._upload.ahead) and self.number in job.incarnations
        if not self._is_in_job:
            self._upload.is_contested = True
            if job.initial is not None:
                self._note_other_upload()
                self._upload.announced.put_nowait(job.initial)
        return self._is_in_job

    def _note_other_upload(self) -> None:
        self._upload.is_contested = True
        self._start_ahead(self._upload.follow_ahead)

    def _start_ahead(self, start: Callable[..., Coroutine[Any, Any, None]]) -> None:
        if self._process.may_start_ahead and self._starting_ahead is None and not self.has_model:
            work = start(self._adopt_own, self._process.description)
            self._starting_ahead = self._tasks.create_task(work, name="client: start ahead")

    async def _request_ranges(self, request: messages.Message) -> None:
        await self.post(request if self.has_model else request.model_copy(update={"initial": self._upload.identity}))

    async def _adopt_own(self, fragment: int, data: memoryview, digest: bytes) -> None:
        theta = await self._fetcher.opened(fragment, self.record.spec.workers.whole, PackedVersion(data, digest))
        await self._fetcher.hand_over(NewVersion(fragment, 0, digest, theta))

    def _lost_head_start(self, snapshot: RunView) -> str | None:
        ahead = self._upload.ahead
        records = snapshot.fragments
        if records and any(records[fragment].theta.digest != digest for fragment, (_, digest) in ahead.items()):
            return "the run began with another worker's initial model, which arrived sooner"
        return None

    def _on_model(self, snapshot: RunView) -> None:
        if self.record.layout is None:
            self._tasks.create_task(self._report_initialized(), name="client: look at the model's description")
        self.has_model = True
        for task in filter(None, (self._offering, self._starting_ahead)):
            task.cancel()  # Another worker's upload may have finished first.
        for fragment, (data, digest) in self._upload.ahead.items():
            if self.learner.holds(fragment, 0, digest):
                self._fetcher.has(fragment, snapshot.fragments[fragment], data)
        self._upload.ahead.clear()
        self._process.weights = self._upload.weights = OwnWeights()  # A thread may still be filling the old copy.

    # --- leaving ------------------------------------------------------------------------------------------

    @property
    def is_deferred(self) -> bool:
        """Whether the worker adopts nothing for now, because its machine serves requests."""
        return self._fetcher.deferred

    async def fetch_deferred(self, within_s: float) -> None:
        """Fetch the newest versions, since the last contributions must be based on them."""
        self._leaving = True
        self._fetcher.defer(False)
        await self._fetcher.done(within_s)

    async def finish(self, within_s: float) -> None:
        """Before leaving, wait until results and contributions are sent, or the outbox's task has ended."""
        self._leaving = True
        for task in self._background:
            task.cancel()  # its uploads would compete for bandwidth
        flushing = asyncio.create_task(self._flush(), name="client: send the rest")
        try:
            await asyncio.wait({flushing, self._sending}, timeout=within_s, return_when=asyncio.FIRST_COMPLETED)
            if not flushing.done() and self._process.stopped is None:
                log.warning("leaving without the last contributions: they could not be sent in %.1f s", within_s)
        finally:
            flushing.cancel()
            await asyncio.gather(flushing, return_exceptions=True)

    async def _flush(self) -> None:
        await self._results.flush()
        await self.outbox.flush()

    def leftovers(self) -> Leftovers:
        """Return the versions that this incarnation holds, for one download of the final model. Thread-safe."""
        return Leftovers(self._fetcher, self._broadcast.branch())

    def farewell(self, reason: str) -> messages.Farewell:
        """Build the leave message with the final counters. Unsent work counts as discarded."""
        figures = self.ledger.farewell()
        leases = self.ledger.parting() if self.has_model else []
        return messages.Farewell(
            incarnation=self.number, figures=figures, reason=reason[: messages.REASON_LIMIT], leases=leases
        )
