"""`Replica`, which follows the host's deals in a worker's training thread."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial

from anabranch.engines.lockstep.gradients import SPARSE, Gradients, by_layers
from anabranch.engines.lockstep.overlap import Overlap
from anabranch.engines.lockstep.samples import sample_of
from anabranch.engines.lockstep.snapshots import Snapshots
from anabranch.engines.lockstep.statistics import Statistics
from anabranch.engines.lockstep.transfers import StepTransfers
from anabranch.engines.spares import adopt_missed_versions
from anabranch.errors import UsageError
from anabranch.queue.protocol.messages import (
    Claim,
    Deal,
    GradientCodec,
    GradientFragment,
    Message,
    Ready,
    StepReport,
    StepSnapshot,
    StepSum,
)
from anabranch.workers.common.notes import show
from anabranch.workers.member.client import DRAINED_LEAVE_S, LEAVE_S
from anabranch.workers.member.versions.adoption import Float32
from anabranch.workers.model.attached_states import Stateful
from anabranch.workers.session.controls import Controls

REPEAT_S = 1.0  # between two equal `Ready` messages
STRANDED_S = 60.0  # A script that is ahead of a job without replicas waits so long for another worker.
MOVING_S = 30.0  # On a new host, a worker without the job's state waits so long for one that has it.
SAMPLE_INTERVAL = 4  # steps between two samples of the weights


@dataclass(frozen=True)
class TrainedPart:
    """What computing a worker's part has given, besides the gradients. `StepReport` describes the fields."""

    items: int
    loss: float = 0.0
    tokens: int = 0
    metrics: Mapping[str, float] = field(default_factory=dict)
    exchange_s: float = 0.0


class Replica:
    """Keeps a worker's weights and optimizers equal to those of the job's other replicas.

    Before a step, and again after `send`, the worker calls `next_task`. That waits until the host needs something of
    the script, and meanwhile loads or publishes snapshots. The script's position changes only through its caller.

    Attributes:
        grain: The worker can train only multiples of so many items.
        can_repeat: Whether it can train another part of a step that it has begun.
        obstacle: Why it needs local steps, or "". With one, it trains no further part.
        lineage: That of the state which the script has before its next step, or None if it is not the job's.
    """

    def __init__(
        self,
        controls: Controls,
        duties: Sequence[Callable[[], None]] | None,
        holders: Sequence[Stateful],
        grain: int,
        resumed_step: int,
    ) -> None:
        """`StepTransfers` and `Snapshots` describe the `duties`, the `holders` and the `resumed_step`."""
        assert controls.store is not None
        self._controls = controls
        self._store = controls.store
        self._transfers = StepTransfers(controls, duties)
        self._snapshots = Snapshots(controls, self._transfers, holders, resumed_step)
        self.gradients = Gradients(by_layers(controls.store.named_parameters))
        self._overlap = Overlap(self.gradients)
        self._statistics = Statistics(controls.store.buffers)
        self._sizes = list(filter(None, [*self.gradients.sizes, self._statistics.size]))  # of all fragments
        self.grain = grain
        self.can_repeat = True
        self.obstacle = ""
        self.lineage: int | None = None
        self._has_explained = False
        self._silent_until = 0.0
        self._forget_deals()
        controls.follow_versions(False)
        self._transfers.try_link(4 * sum(self.gradients.sizes))

    def _forget_deals(self) -> None:
        self._loaded: StepSnapshot | None = None  # the last one that it has taken whole
        self._tried = 0  # the deal for which it has last tried that
        self._answered = 0  # the last deal that it has trained for, or published for
        self._declined = 0  # the last deal that it has got, and will not answer
        self._expected = 0  # the last deal whose snapshot it has expected to have its own weights
        self._lost_sum = 0  # the lineage whose sum the server no longer had
        self._announced: tuple[Ready | None, float] = (None, 0.0)
        self._stranded_since: float | None = None

    @property
    def deal(self) -> Deal:
        return self._controls.client.deal or Deal()

    @property
    def _incarnation(self) -> int:
        return self._controls.client.incarnation

    @property
    def _is_trained(self) -> bool:
        job = self._controls.client.job
        return job is not None and job.stage == "trained"

    @property
    def has_local_steps(self) -> bool:
        """Whether the job has changed to those."""
        job = self._controls.client.job
        return job is not None and not job.recipe.lockstep

    @property
    def is_over(self) -> bool:
        """Whether the job is trained or has left lockstep, or this worker must leave it."""
        return self._is_trained or self.has_local_steps or self._transfers.must_stop

    def part_of(self, deal: Deal) -> range:
        """Return this worker's items within the step's batch."""
        place = deal.replicas.index(self._incarnation)
        start = sum(deal.parts[:place])
        return range(start, start + deal.parts[place])

    # --- waiting ------------------------------------------------------------------------------------------

    def next_task(self, step: int) -> Deal | StepSum | None:
        """Wait for what the script must do for the step after `step`.

        Returns:
            A deal whose part it must train, or the sum with which it completes the step. None means that it only
            passes through the step, because a later snapshot has it or the job `is_over`.
        """
        while not self.is_over:
            deal = self.deal
            if self._can_apply(deal, step):
                return deal.previous
            if deal.snapshot.step > step:
                break
            if self._serve(deal, step) and deal.parts and deal.number != self._answered and not self.obstacle:
                self._answered = deal.number
                self._transfers.forget()
                self._overlap.forget()
                return deal
            self._download_early()
            self._wait(deal, step)
        if self.has_local_steps and self._can_apply(self.deal, step):  # Its optimizer needs the last step too.
            return self.deal.previous
        self.hand_over(step)
        self._transfers.forget()
        return None

    def decline(self, deal: Deal) -> None:
        """Let `next_task` ask the host for another deal, into which that admits any workers that wait."""
        self._declined = deal.number

    def hand_over(self, step: int) -> None:
        """Give up the job's state. If this worker must leave, and no other has that state, the host gets it first."""
        controls = self._controls
        if controls.stopped() and not (self._is_trained or self.has_local_steps):
            within_s = DRAINED_LEAVE_S if controls.client.is_drained else LEAVE_S / 2
            self._transfers.stays_until = time.monotonic() + within_s
            while self.lineage is not None and not self.is_over and not controls.client.connection.outages:
                deal = self.deal
                has_left = bool(deal.replicas) and self._incarnation not in deal.replicas
                if has_left or deal.snapshot.step >= step:
                    break
                self._serve(deal, step)
                self._wait(deal, step)
            self._transfers.stays_until = 0.0
        self.lineage = None

    def await_snapshot(self, step: int) -> None:
        """Wait until the run's model has the weights of this step, at which the script evaluates or saves.

        A script that only passes through the step loads them, in case that the others never finish the evaluation.
        """
        while not self.is_over:
            deal = self.deal
            snapshot = deal.snapshot
            is_latest = snapshot.step == step and (deal.step == step or not deal.replicas)
            if self.lineage is None and snapshot.is_of_pause and is_latest:
                self._load(deal)
            self._serve(deal, step, is_pause=True)
            if self.lineage is None or snapshot.step >= step or deal.step > step:
                return
            self._wait(deal, step, wants_snapshot=True)

    def load_weights(self, step: int) -> bool:
        """Give the model the run's weights without the optimizers, and return True, if they are this step's."""
        snapshot = self.deal.snapshot
        return snapshot.step == step and self._snapshots.load_weights() and self.deal.snapshot.step == step

    def follow_merges(self) -> None:
        """Give the model the job's last snapshot, from which its local steps begin."""
        controls = self._controls
        self.gradients.release()
        controls.follow_versions(True)
        controls.membership.incarnation().has_rested = True
        adopt_missed_versions(controls, idle=False)

    def leave_host(self, *, keeps_weights: bool) -> list[Float32]:
        """Prepare for a new host, which may ask for the model. Returns the weights that this worker keeps."""
        controls = self._controls
        assert controls.layout is not None
        weights = [self._store.initial(fragment.index) for fragment in controls.layout.fragments if keeps_weights]
        self._transfers.forget_host()
        controls.follow_versions(True)
        for index, theta in enumerate(weights):
            self._store.load(index, theta)
        return weights

    @contextmanager
    def moving(self) -> Iterator[None]:
        """Keep the job's state while the block joins a new host, whose model may be that of another step."""
        weights = self.leave_host(keeps_weights=self.lineage is not None)
        yield
        self._controls.follow_versions(False)
        for index, theta in enumerate(weights):
            self._store.load(index, theta)
        self._forget_deals()
        self._silent_until = time.monotonic() + MOVING_S

    def _can_apply(self, deal: Deal, step: int) -> bool:
        total = deal.previous
        if total is None or (total.base, deal.step) != (self.lineage, step + 1) or deal.lineage == self._lost_sum:
            return False
        return bool(total.claims) or deal.lineage == self._answered

    def _serve(self, deal: Deal, step: int, *, is_pause: bool = False) -> bool:
        """Load or publish a snapshot if the deal says so. Returns whether this worker is a replica at this step."""
        me = self._incarnation
        if me not in deal.replicas or deal.step != step:
            return False
        if me in deal.loaders and self._loaded != deal.snapshot and self._tried != deal.number:
            self._load(deal)
        if self.lineage != deal.lineage:
            return False
        is_last_snapshot = deal.publisher and not deal.needs_optimizers
        if is_last_snapshot and self._expected != deal.number:
            self._expected = deal.number
            self._snapshots.expect_own_weights()
        if deal.publisher == me and deal.number != self._answered:
            self._answered = deal.number
            self._snapshots.publish(deal, is_pause=is_pause)
        return True

    def _load(self, deal: Deal) -> None:
        self._tried = deal.number
        self.lineage = None
        if self._snapshots.load(deal.snapshot, is_first=deal.replicas[:1] == [self._incarnation]):
            self.lineage = deal.snapshot.lineage
            self._loaded = deal.snapshot

    def _wait(self, deal: Deal, step: int, *, wants_snapshot: bool = False) -> None:
        """Tell the host where this worker is, unless that follows from its answer, and wait for news."""
        controls = self._controls
        is_replica = self._incarnation in deal.replicas
        has_answered = is_replica and deal.number == self._answered
        retracts = has_answered and (self.has_void_answer or deal.number == self._declined)
        has_news = bool(deal.parts) and (wants_snapshot or retracts or bool(self.obstacle or controls.stopped()))
        leaves_founding = self.lineage is None and not deal.replicas and time.monotonic() < self._silent_until
        # The host ignores a message that arrives after its deal is committed.
        is_too_fine = self.grain > self._announced_grain or any(part % self.grain for part in deal.parts)
        if (not has_answered or has_news or is_too_fine) and not leaves_founding:
            self._announce(deal, step, is_replica=is_replica, wants_snapshot=wants_snapshot, retracts=retracts)
        self._explain(deal, step, is_replica=is_replica)
        controls.client.vitals.idle = not is_replica
        self._transfers.await_news()
        controls.client.vitals.idle = False

    @property
    def _announced_grain(self) -> int:
        last, _ = self._announced
        return 0 if last is None else last.grain

    def _announce(self, deal: Deal, step: int, *, is_replica: bool, wants_snapshot: bool, retracts: bool) -> None:
        ready = Ready(
            incarnation=self._incarnation,
            deal=deal.number if is_replica else 0,  # Otherwise each step of the others would cause a message.
            step=step,
            lineage=self.lineage,
            grain=self.grain,
            can_repeat=self.can_repeat,
            elements=sum(self.gradients.sizes),
            upload_rate=self._transfers.upload_rate,
            wants_snapshot=wants_snapshot,
            is_leaving=self._controls.stopped() is not None,
            obstacle=self.obstacle,
            retracts=retracts,
        )
        last, sent_at = self._announced
        if ready != last or time.monotonic() - sent_at > REPEAT_S:
            self._announced = ready, time.monotonic()
            self._transfers.post(ready)

    def _explain(self, deal: Deal, step: int, *, is_replica: bool) -> None:
        """Say why this worker does not train. Raises `UsageError` if it never will."""
        if deal.alone_because and not self._has_explained:
            self._has_explained = True
            role = "trains" if is_replica else "waits for the final model, and takes over after a failure"
            show(f"the job continues on one worker, because {deal.alone_because}. This worker {role}")
        if deal.replicas or not deal.number or self.lineage is not None or step <= deal.snapshot.step:
            self._stranded_since = None
        elif self._stranded_since is None:
            self._stranded_since = time.monotonic()
        elif time.monotonic() - self._stranded_since > STRANDED_S:
            raise UsageError(
                f"this script is at step {step:,}, but the run has only the model of step {deal.snapshot.step:,}, "
                "and no other worker. Start the script without resuming, or resume it in a new run "
                "(`anabranch up --dir NEW`)"
            )

    # --- a step -------------------------------------------------------------------------------------------

    def sending_early(self, deal: Deal, factor: float) -> AbstractContextManager[None]:
        """Surround the last backward pass of a part, whose gradient must be multiplied by `factor`.

        Only a worker that `can_repeat` may use this, because the pass may end with `has_void_answer`.
        """

        def send(index: int) -> None:
            if self._is_wanted(deal):
                self._send_fragment(deal, index, self.gradients.encode(index, deal.codec, factor), deal.codec, [])

        return self._overlap.during_pass(send) if len(deal.replicas) > 1 else nullcontext()

    @property
    def has_void_answer(self) -> bool:
        """Whether the script has changed a gradient that was sent already. `next_task` then gets another deal."""
        return bool(self._overlap.sent) and not self._overlap.is_safe

    def _is_wanted(self, deal: Deal) -> bool:
        return self.deal.number == deal.number and not (self._transfers.must_stop or self.has_local_steps)

    def send(self, deal: Deal, trained: TrainedPart) -> None:
        """Answer a deal with the present gradients, unless it has been replaced, or this worker must leave."""
        if not self._is_wanted(deal) or self.has_void_answer:
            return
        has_others = len(deal.replicas) > 1
        is_compared = has_others and deal.step % SAMPLE_INTERVAL == 0
        report = StepReport(
            incarnation=self._incarnation,
            deal=deal.number,
            kinds=self.gradients.kinds() if has_others else b"",
            upload_rate=self._transfers.upload_rate,
            leads_s=self._overlap.leads_s,
            sample=sample_of(self.gradients.parameters, self._store.buffers) if is_compared else None,
            **vars(trained),
        )
        unsent = sorted(set(range(len(self._sizes))) - self._overlap.sent)
        if not has_others or not trained.items or not unsent:
            self._transfers.post(report)
            return
        codec = "fp32" if SPARSE in report.kinds else deal.codec  # Rounding errors would reach rows that are absent.
        for index in unsent:  # The report shares a round trip with the first one.
            before = [report] if index == unsent[0] else []
            if index < len(self.gradients.sizes):
                self._send_fragment(deal, index, self.gradients.encode(index, codec), codec, before)
            else:
                self._send_fragment(deal, index, self._statistics.encode(trained.items), "fp32", before)

    def _send_fragment(
        self, deal: Deal, index: int, payload: memoryview, codec: GradientCodec, before: Sequence[Message]
    ) -> None:
        fragment = partial(
            GradientFragment,
            incarnation=self._incarnation,
            deal=deal.number,
            index=index,
            count=len(self._sizes),
            elements=self._sizes[index],
        )
        self._transfers.upload_gradient(payload, codec, lambda claim: [*before, fragment(claim=claim)])
        self._download_early()

    def swap_outputs(
        self, deal: Deal, place: str, payload: bytes, peers: Sequence[str | None], within_s: float
    ) -> list[bytes]:
        """Leave the outputs of a divided call for the other replicas, and return those of the named `peers`.

        An answer is empty if it has not come in time, or before the deal was replaced.
        """
        deadline = time.monotonic() + within_s
        self._transfers.leave_outputs(deal.lineage, place, payload)
        answers = [None if name is None else self._transfers.collect_outputs(name, place) for name in peers]
        awaited = [answer for answer in answers if answer is not None]
        while not all(one.done() for one in awaited) and self._is_wanted(deal) and time.monotonic() < deadline:
            self._transfers.await_news()
        return [b"" if answer is None or answer.cancel() else answer.result() for answer in answers]

    def await_sum(self, task: Deal | StepSum | None, trained: TrainedPart, step: int) -> StepSum | None:
        """Answer each deal of a step with the present gradients, and replace those by its sum. Else return None."""
        while task is not None and not (isinstance(task, StepSum) and self.apply(task, step)):
            if isinstance(task, Deal):
                self.send(task, trained)
            task = self.next_task(step)
        return task

    def show_step(self, loss: float, rates: Iterable[object]) -> None:
        """Let the heartbeats show a step that has got its sum."""
        controls = self._controls
        vitals = controls.client.vitals
        vitals.loss = loss
        # Reading a rate that is a tensor would wait for its device.
        vitals.learning_rate = max((rate for rate in rates if isinstance(rate, float)), default=None)
        controls.membership.incarnation().ledger.step(0)  # No round will merge its tokens.
        controls.timer.count_training(vitals, time.monotonic())
        controls.timer.count_step(vitals)
        controls.membership.report_soon()

    def _download(self, claim: Claim) -> Future[memoryview | None]:
        return self._transfers.download(claim, 4 * max(self._sizes))

    def _download_early(self) -> None:
        for summed in self._controls.client.summed:
            if summed.deal == self._answered:
                self._download(summed.claim)

    def apply(self, total: StepSum, step: int) -> bool:
        """Put a step's sum into the gradients. Returns False, and changes none, if it cannot be downloaded."""
        deal = self.deal
        if deal.previous is None or deal.previous.claims != total.claims or not self._can_apply(deal, step):
            return False
        downloads = [self._download(claim) for claim in total.claims]
        if not self._transfers.await_all(downloads):
            return False
        payloads = [(claim.codec, one.result()) for claim, one in zip(total.claims, downloads, strict=True)]
        self._transfers.forget()
        complete = [(codec, payload) for codec, payload in payloads if payload is not None]
        if len(complete) < len(payloads):
            self._lost_sum = deal.lineage
            return False
        if complete and self._statistics.size:
            _, statistics = complete.pop()
            self._statistics.replace(statistics, total.items)
        if complete:
            self.gradients.replace(complete, total.kinds)
        self.lineage = deal.lineage
        return True
