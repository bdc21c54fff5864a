"""An incarnation: one membership in a run, from its admission to its removal."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine
from contextlib import suppress
from enum import Enum, auto
from typing import Any

from anabranch._util.values import brief
from anabranch.errors import MalformedMessage, MessageError
from anabranch.merge.fragments import Layout
from anabranch.queue.protocol import messages
from anabranch.queue.protocol.records import FragmentRecord, RunView, other_release
from anabranch.spec import JOB
from anabranch.workers.member.connection import RunConnection
from anabranch.workers.member.lasting_state import IncarnationEnded, LastingState
from anabranch.workers.member.learner import Learner, NewVersion
from anabranch.workers.member.registration import AcceptedRegistration, refusal
from anabranch.workers.member.results import Results
from anabranch.workers.member.state_reader import StateReader
from anabranch.workers.member.updates.ledger import Ledger
from anabranch.workers.member.updates.outbox import Outbox
from anabranch.workers.member.updates.transfers import Transfers
from anabranch.workers.member.versions.adoption import Float32, ParameterStore, adoption_of
from anabranch.workers.member.versions.downloads import Fetcher
from anabranch.workers.member.versions.initial_model import InitialUpload
from anabranch.workers.member.versions.initialization import Initialization
from anabranch.workers.member.versions.leftovers import Leftovers
from anabranch.workers.member.versions.warm_start import WarmStart

log = logging.getLogger("anabranch.worker")

BLOCK_MS = 1000  # the longest wait of one read of the broadcast


class _MembershipStage(Enum):
    PARTICIPATING = auto()  # If the run drops this incarnation, it ends, and the client registers again.
    LEAVING = auto()  # It only sends its last work. It is no longer deferred, and would not register again.


class Incarnation:
    """One membership of a worker in a run, from joining to leaving. It dispatches the run's broadcast messages.

    The `Client` calls it in the I/O thread, in this order:

    1. The constructor starts the `Outbox`.
    2. `follow` reads the run's stored state and then its broadcast. It returns when the run stops. If the run has
       lost this member, it raises `IncarnationEnded`, and the client registers again.
    3. To leave, `finish` waits for the last uploads while `follow` continues, and `farewell` builds the last message.
       A deferred worker awaits `fetch_deferred` first, before it takes its last contributions from the `Learner`.

    A `Call` goes to the `Learner`, whose answer the `Outbox` uploads. A `Merged` goes to the `Fetcher`, which hands
    the new version to the `Learner`. After a gap in the broadcast, `_catch_up` takes the same from the stored state.

    The training thread uses `learner`, `ledger` and `warm_start`, takes the request in `evaluation`, and may read the
    other attributes. It reaches `outbox` and `send_result` only through the event loop.
    """

    def __init__(
        self,
        connection: RunConnection,
        lasting: LastingState,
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
        self.has_rested = False  # It has left out versions as a spare. The training thread resets this.
        self._connection = connection
        self._lasting = lasting
        self._broadcast = admission.broadcast
        self._layout = layout
        self._tasks = tasks
        self._stage = _MembershipStage.PARTICIPATING
        self._timeline = ""  # of the versions that this incarnation follows
        self._state_reader = StateReader(connection, admission, len(layout.fragments))

        self.ledger = Ledger(len(layout.fragments))
        adoption = adoption_of(spec.workers)
        self.learner = Learner(store, adoption, self.ledger, spec.workers.codec, fragments=layout.fragments)
        self.transfers = Transfers([fragment.size for fragment in layout.fragments])
        self.outbox = Outbox(
            connection,
            connection.payloads(self.record),
            self.number,
            self.ledger,
            self.post,
            spec.limits.blob_ttl_s,
            on_sent=lasting.count_sent,
            on_free=self._on_uplink_idle,
            transfers=self.transfers,
        )
        self.warm_start = WarmStart(
            connection, self.number, self.post, lasting.on_change, wished=lasting.wants_warm_start
        )
        self._fetcher = Fetcher(
            connection,
            layout.fragments,
            self._state_reader.newest_version,
            self._on_version,
            tasks,
            spec.limits.superseded_ttl_s,
            self.transfers,
            differences=spec.workers.broadcast == "int4",
            packed=self.learner.packed is not None,
            prepare=self.learner.expect,
            own=store.initial if lasting.has_own_weights else None,
            held_versions=lasting.held_versions,
            is_awaited=lambda: lasting.is_idle() and self._trains_a_script,
        )
        lasting.has_own_weights = False  # A later incarnation would read them during a training step.
        upload = InitialUpload(connection, self.record, layout, store, lasting.weights)
        self._initialization = Initialization(
            self.number, upload, lasting, self.learner, self._fetcher, self.post, tasks
        )

        self._sending = tasks.create_task(self.outbox.run(), name="client: send")
        self._results = Results(connection.post_all, tasks)
        self._background: list[asyncio.Task[None]] = []  # tasks that leaving does not wait for
        lasting.range_requests.begin(self.ledger)

    @property
    def has_model(self) -> bool:
        """Whether the run has its initial model."""
        return self._initialization.has_model

    @property
    def is_downloading(self) -> bool:
        return any(map(self._fetcher.is_fetching, range(len(self._layout.fragments))))

    @property
    def _trains_a_script(self) -> bool:
        """Whether this worker has a part in a script's job, and is no spare."""
        job = self._lasting.job
        if job is None or not job.recipe.is_of_a_script or self.number not in job.incarnations:
            return False
        return job.gains[job.incarnations.index(self.number)] > 0

    async def post(self, message: messages.Message) -> None:
        await self._connection.post(message)

    def send_result(self, result: messages.Message) -> None:
        """Queue a message that must reach the run in its order, and before this member leaves."""
        has_ended = self._sending.done() or self._sending.cancelling() > 0
        if not has_ended:
            self._results.submit(result)

    # --- following the broadcast --------------------------------------------------------------------------

    async def follow(self) -> None:
        """Load `state`, then follow the broadcast until the run stops. May raise `IncarnationEnded`."""
        view = await self._state_reader.read()
        if view is not None:
            await self._apply_state(view)
        self._lasting.joined.set()
        self._start_background()
        while self._lasting.stopped is None:
            entries = await self._broadcast.read(BLOCK_MS)
            if self._broadcast.cut_off:
                await self._resynchronize()
                continue
            for number, message in entries:
                last_read = self.ledger.last_read
                has_other_timeline = getattr(message, "timeline", self._timeline) != self._timeline
                if number > last_read + 1 or has_other_timeline:
                    log.debug("broadcast went from %d to %d: reading the state again", last_read, number)
                    await self._resynchronize()
                    break
                # `state` has already covered the older entries of all other kinds.
                if number > last_read or isinstance(message, messages.Call | messages.Setting | messages.Evaluate):
                    await self._handle(message)
                self.ledger.read(number)

    def _start_background(self) -> None:
        ranges = self._lasting.range_requests
        ranges.wake()
        heartbeat_s = self.record.spec.workers.heartbeat_s
        self._spawn("ask for data", ranges.ask(self.number, self._request_ranges, heartbeat_s))
        warm_start = self.warm_start
        if not self._lasting.tokens:  # No peer has an optimizer state yet.
            warm_start.over = True
        if not warm_start.over:
            self._spawn("seek a warm start", warm_start.seek(self._layout.fragments))
        self._spawn("serve warm starts", warm_start.serve())

    def _spawn(self, what: str, work: Coroutine[Any, Any, None]) -> None:
        self._background.append(self._tasks.create_task(work, name=f"client: {what}"))

    async def _request_ranges(self, request: messages.Message) -> None:
        if not self.has_model:  # During a head start, only workers with the same weights get data.
            request = request.model_copy(update={"initial": self._initialization.upload.identity})
        await self.post(request)

    async def _handle(self, message: messages.Message) -> None:
        lasting = self._lasting
        match message:
            case messages.Call():
                self._on_call(message)
            case messages.Merged() if message.timeline != self._timeline:
                await self._catch_up()
            case messages.Merged():
                lasting.tokens = message.tokens
                self._settle(message.verdicts)
                record = FragmentRecord(message.version, message.claim, message.timeline, message.difference)
                self._fetcher.want(message.fragment, record)
                self.has_rested |= self.is_deferred and not self._trains_a_script
            case messages.Deal():
                lasting.deal = message
                lasting.summed = ()
                lasting.on_change()
            case messages.Summed():
                lasting.summed += (message,)
                lasting.on_change()
            case messages.Verdicts():
                self._settle(message.verdicts)
            case messages.Recall() if self.number in message.incarnations:
                self._fetcher.defer(False)
            case messages.Resend() if message.incarnation == self.number:
                await self.outbox.send_again(message.fragment, message.base, message.push_number)
            case messages.Leave() if message.incarnation == self.number:
                lasting.dismiss(message.reason)
            case messages.Leases() if message.incarnation == self.number:
                lasting.range_requests.answered(message)
            case messages.Evaluate() if message.incarnation == self.number:
                self.evaluation = message
                lasting.on_change()
            case messages.JobStatus() if lasting.job and lasting.job.recipe.lockstep and not message.recipe.lockstep:
                await self._catch_up()  # No message has announced the versions of the snapshots.
            case messages.JobStatus() if self.has_model or self._initialization.shares_head_start(message):
                lasting.job = message
            case messages.Facts() if self.has_model or self._initialization.is_in_job:
                lasting.facts |= message.facts
                if message.page is not None:
                    lasting.fact_pages[message.page] = message.pages
            case messages.Setting() if message.key in JOB:
                self.settings = self.settings.changed(message.key, message.value)
            case messages.SendState() | messages.PeerState():
                self.warm_start.receive(message)
            case messages.SendInit():
                self._initialization.on_request(message)
            case messages.Born():
                await self._catch_up()
            case messages.Refused() if message.nonce == self.nonce:
                raise await refusal(self._connection, self._layout, message)
            case messages.Closed() if (
                self.number in message.incarnations and self._stage is _MembershipStage.PARTICIPATING
            ):
                raise IncarnationEnded(message.reason)
            case messages.Pause() | messages.Resume():
                lasting.paused = isinstance(message, messages.Pause)
            case messages.Stop():
                lasting.stop(message.reason)

    def _on_call(self, call: messages.Call) -> None:
        self.learner.receive(call)
        self.learner.is_awaited = self._trains_a_script and self.settings.rounds_follow_links
        self._fetcher.defer(self.number in call.deferred and self._stage is _MembershipStage.PARTICIPATING)
        self._set_push_mode(self.number in call.distant)
        if self.number not in call.called or self.outbox.is_closed:
            return
        answer = self.learner.call(call)
        if answer is not None:
            self.outbox.submit(answer)
        else:  # The training thread answers at its next step boundary.
            self._lasting.on_change()

    def _set_push_mode(self, distant: bool) -> None:
        self.learner.upload_s = self.transfers.upload_s
        if distant != self.learner.distant:
            self.learner.distant = distant
            takes = f"a part of the model takes {brief(self.transfers.transfer_s)} s on this network"
            log.info("%s: the others %s for this worker", takes, "no longer wait" if distant else "wait again")

    def _settle(self, verdicts: list[messages.Verdict]) -> None:
        obsolete = self.outbox.settle(verdicts)
        if obsolete:
            self._tasks.create_task(self.outbox.discard(obsolete), name="client: drop payloads")

    def _on_uplink_idle(self) -> None:
        self.learner.network_free(self._fetcher.downloading)
        if self.learner.distant:
            self._lasting.on_change()

    def _on_version(self, version: NewVersion) -> None:
        self.learner.offer(version)
        self._lasting.on_change()

    # --- catching up from the stored state ----------------------------------------------------------------

    async def _resynchronize(self) -> None:
        """Skip to the end of the broadcast, and read `state`, which covers all earlier entries."""
        await self._broadcast.to_end()
        await self._catch_up()
        with suppress(MalformedMessage):  # A changed setting, or a new leader's refusal, may have been missed.
            record = await self._connection.read_run()
            if record is None:
                return
            if not record.is_of_this_release:
                raise other_release(record.release)
            self.settings = record.spec

    async def _catch_up(self) -> None:
        """Take outcomes, versions and calls from `state`, or end the incarnation if the run has lost its work."""
        view = await self._state_reader.read()
        if view is None:
            return
        reason = self._initialization.lost_head_start(view) or self.learner.lost_to(view, self._timeline)
        if reason is not None:
            self._lasting.update_from(view.head)
            if self._stage is _MembershipStage.LEAVING:
                return
            raise IncarnationEnded(reason, must_tell_run=view.own is not None)
        self.learner.switch_timeline(view.head.timeline)
        self._fetcher.defer(False)  # A recall may be among the missed entries.
        await self._apply_state(view)
        for call in view.head.calls:  # So may these.
            if not self.outbox.sent(call.fragment, call.base):
                self._on_call(call)

    async def _apply_state(self, view: RunView) -> None:
        head = view.head
        own = view.own
        lasting = self._lasting
        is_same_timeline = self._timeline == head.timeline
        was_restored = self._timeline != "" and not is_same_timeline

        # A new timeline may have fewer. The training thread must know them once it sees that lockstep has ended.
        self._fetcher.announced.update(enumerate(record.version for record in view.fragments))
        # Await nothing until the outcomes are settled: a heartbeat would report the new timeline with old counts.
        lasting.update_from(head)
        if not view.fragments:
            self._apply_state_without_model(head)
        self._timeline = head.timeline
        self.learner.switch_timeline(head.timeline)
        self._settle(own.outcomes if own is not None else [])
        if own is not None and own.leave and lasting.dismissed is None:
            lasting.dismiss(own.leave)
        self.ledger.read(view.broadcast, anew=not is_same_timeline)
        lasting.range_requests.caught_up(own.leases if own is not None else [], same_timeline=is_same_timeline)

        if was_restored:
            with suppress(MessageError):
                await self._connection.read_run()  # A restored run may keep payloads on other nodes.
        if view.fragments and not self.has_model:
            self._initialization.on_model(view)
        elif head.asked_init == self.number:
            self._initialization.offer()
        for fragment, record in enumerate(view.fragments):
            held = self.ledger.version(fragment)
            went_back = is_same_timeline and record.version < held  # The leader has yet to notice lost writes.
            if not went_back and not self.learner.holds(fragment, record.version, record.theta.digest):
                self._fetcher.want(fragment, record)
        await self.outbox.send_all_again()

    def _apply_state_without_model(self, head: messages.Head) -> None:
        """Until the run has a model, its job concerns only the workers that share the head start."""
        if head.job is not None and self._initialization.shares_head_start(head.job):
            return
        self._lasting.job = None
        if head.job is None and head.asked_init not in (0, self.number):
            self._initialization.note_other_upload()

    # --- after a rest -------------------------------------------------------------------------------------

    @property
    def announced_versions(self) -> dict[int, int]:
        return self._fetcher.announced.copy()

    def fetch_missed(self) -> None:
        self._fetcher.fetch_wanted()

    def expect_version(self, fragment: int, theta: Float32) -> None:
        """Note weights that the fragment's next version should have, which may spare its download. Thread-safe."""
        self._fetcher.expected[fragment] = theta

    # --- leaving ------------------------------------------------------------------------------------------

    @property
    def is_deferred(self) -> bool:
        """Whether the worker adopts nothing for now, because its machine serves requests or it rests as a spare."""
        return self._fetcher.deferred

    async def fetch_deferred(self, within_s: float) -> None:
        """Fetch the newest versions, since the last contributions must be based on them."""
        self._stage = _MembershipStage.LEAVING
        self._fetcher.defer(False)
        await self._fetcher.done(within_s)

    async def finish(self, within_s: float) -> None:
        """Before leaving, wait until results and contributions are sent, or the outbox's task has ended.

        No answer may follow the leave message, which counts unsent work as discarded. The run may also have deleted
        this member's inbox by then, so that the answer would stay on the server.
        """
        self._stage = _MembershipStage.LEAVING
        self.outbox.close()
        for task in self._background:
            task.cancel()  # its uploads would compete for bandwidth
        flushing = asyncio.create_task(self._flush(), name="client: send the rest")
        try:
            await asyncio.wait({flushing, self._sending}, timeout=within_s, return_when=asyncio.FIRST_COMPLETED)
            if not flushing.done() and self._lasting.stopped is None:
                log.warning("leaving without the last contributions: they could not be sent in %.1f s", within_s)
        finally:
            if not flushing.done():
                self._sending.cancel()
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
        figures = self.ledger.farewell(has_sent_last=self.learner.has_sent_last)
        leases = self.ledger.final_range_progress() if self.has_model else []
        return messages.Farewell(
            incarnation=self.number, figures=figures, reason=reason[: messages.REASON_LIMIT], leases=leases
        )
