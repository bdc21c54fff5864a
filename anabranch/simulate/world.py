"""Simulated workers, token ledgers and merges around the engine, in virtual time.

A worker's `Trainer` supplies a real model (`benchmarks/quality/`), or nothing (`fleet.py`). A
run is exact and repeatable: the same configuration gives the same bits on one build of torch and numpy.
"""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

from anabranch.merge.agreement import RecentDirection
from anabranch.merge.codecs import decode
from anabranch.merge.fragments import Layout
from anabranch.merge.merger import norm
from anabranch.merge.next_version import VersionData, next_version
from anabranch.merge.version_parts import codec_of, first_copy, worker_copy
from anabranch.model import Float32, merger_for
from anabranch.orchestrator.core import instructions as do
from anabranch.orchestrator.core.events import Fetched, InitReady, MergeFinished, Offer, Received
from anabranch.orchestrator.core.ledger import weighted
from anabranch.orchestrator.core.state import State
from anabranch.queue.protocol import messages
from anabranch.simulate.engine import Engine
from anabranch.simulate.inference_server import Server
from anabranch.simulate.merge_time import merge_seconds
from anabranch.spec import RunSpec
from anabranch.workers.member.heartbeat import Vitals
from anabranch.workers.member.learner import Learner, NewVersion
from anabranch.workers.member.updates.ledger import Ledger
from anabranch.workers.member.updates.outgoing import DeclinedCall, Outgoing
from anabranch.workers.member.versions.adoption import ParameterStore, adoption_of

LATENCY = 0.1  # per message, upload or broadcast
MERGE_THREADS = 2  # merges that the synchronizer computes at the same time
LAST = 20.0  # by then everything that was sent last has its outcome


class Trainer(Protocol):
    """The interface of a simulated worker's model: its parameters and its training step."""

    @property
    def store(self) -> ParameterStore: ...

    def step(self, share_done: float) -> tuple[int, float]:
        """Make one optimizer step. `share_done`: of the run. Returns tokens and loss."""
        ...


@dataclass
class SimulatedWorker:
    """A simulated worker: a real learner around a real model, at its own speed."""

    name: str
    step_s: float
    trainer: Trainer
    learner: Learner
    next_step: Callable[[], float]  # duration of the next step; `step_s` is the typical one
    up_s: float = 0.0  # upload time of a contribution; uploads are sequential
    down_s: float = 0.0  # download time of a version; so are downloads
    incarnation: int = 0
    loss: float = 0.0
    up_free: float = 0.0
    wanted: dict[int, NewVersion] = field(default_factory=dict)  # by fragment: to be fetched
    fetching: int | None = None  # fragment
    deferred: bool = False  # adopts nothing for now
    load: Callable[[], messages.Load | None] = lambda: None  # its machine's serving load
    server: Server | None = None
    moves: Callable[[float], object] = lambda until: None  # told until when it is busy with a payload
    train_s: float = 0.0
    began: float = 0.0
    over: bool = False

    @property
    def ledger(self) -> Ledger:
        return self.learner.ledger


@dataclass
class World:
    """A simulated run: its workers, token ledgers and merges around the decision core, in virtual time."""

    spec: RunSpec
    layout: Layout
    theta: list[Float32]
    end: float  # virtual time of the last step
    on_merged: Callable[[messages.Merged], object] = lambda merged: None
    latency_s: float = LATENCY
    merge_s: Sequence[float] = ()  # from closing to the commit, by fragment; empty: as measured for the layout
    description: Mapping[str, Any] = field(default_factory=dict)  # model metadata, as a first worker would send it
    workers: list[SimulatedWorker] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)  # ledger mismatches and refusals: there must be none

    def __post_init__(self) -> None:
        self._entries = itertools.count(1)
        initial = zip(self.layout.fragments, self.theta, strict=True)
        self._versions = [VersionData(theta, None, first_copy(fragment, theta)) for fragment, theta in initial]
        self._merging_until = [0.0] * MERGE_THREADS
        self._payloads: dict[bytes, Float32] = {}
        self._samples: dict[bytes, Float32 | None] = {}
        self._courses = [RecentDirection(fragment, self.spec.seed) for fragment in self.layout.fragments]
        self._prepared: dict[int, VersionData] = {}
        self._merged: dict[int, float] = {}  # tokens, by incarnation that is over: the core forgets the first ones
        self._over = False
        self._merger = merger_for(self.spec, self.description)
        self.engine = Engine(State(self.spec, "virtual"), self)
        self.engine.start()
        sizes = tuple(fragment.size for fragment in self.layout.fragments)
        digests = tuple(_digest(theta) for theta in self.theta)
        self.engine.feed(InitReady(0, "layout", sizes, digests))

    @property
    def now(self) -> float:
        return self.engine.now

    @property
    def state(self) -> State:
        return self.engine.state

    # --- events -------------------------------------------------------------------------------------------

    def add(
        self,
        name: str,
        step_s: float,
        trainer: Trainer,
        next_step: Callable[[], float] | None = None,
        up_s: float = 0.0,
        down_s: float = 0.0,
    ) -> SimulatedWorker:
        """Add a worker. `next_step` varies its step time; `up_s` and `down_s` are its transfer times."""
        ledger = Ledger(len(self.theta))
        settings = self.spec.workers
        fragments = self.layout.fragments
        learner = Learner(trainer.store, adoption_of(settings), ledger, settings.codec, lambda: self.now, fragments)
        worker = SimulatedWorker(
            name, step_s, trainer, learner, next_step or (lambda: step_s), up_s, down_s, began=self.now
        )
        learner.upload_s = up_s
        self.workers.append(worker)
        nonce = hashlib.sha256(name.encode()).digest()[:16]
        self.engine.feed(self._arrival(worker, messages.Register(name=name, nonce=nonce)))
        [worker.incarnation] = [m.incarnation for m in self.state.members.values() if m.name == name]
        learner.switch_timeline(self.state.timeline)
        for fragment in self.state.fragments:
            version = fragment.version, fragment.digest, self._worker_weights(fragment.index)
            learner.offer(NewVersion(fragment.index, *version, self.state.timeline))
        learner.boundary(None, lambda item: None)
        self._report(worker)
        self._begin_step(worker)
        return worker

    def share_data(self, worker: SimulatedWorker) -> None:
        """Tell the core that the worker draws from the run's shared dataset. Its trainer still picks the batches."""
        asked = messages.RangeRequest(
            incarnation=worker.incarnation, items=2**30, fingerprint="0" * 16, wanted=1, after=0
        )
        self._post(worker, asked)

    def leave(self, worker: SimulatedWorker) -> None:
        """Let a worker send its last contributions and leave gracefully."""
        worker.over = True
        for item in worker.learner.farewell():
            self._send(worker, item)
        self._post(worker, messages.Farewell(incarnation=worker.incarnation, figures=worker.ledger.farewell()))

    def run(self) -> None:
        self.engine.elapse(self.end - self.now)

    def finish(self) -> None:
        """Let all workers leave, and merge their last contributions."""
        self._over = True
        # A round that nobody else can answer ends at its deadline, and each fragment may need two more merges.
        merging_s = 2 * sum(self._merge_s(index, len(self.workers)) for index in range(len(self.theta)))
        limit = self.now + LAST + 2 * self.spec.rounds.deadline_min_s + merging_s
        for worker in self.workers:
            if not worker.over:
                self.leave(worker)
        while (self._busy or any(f.in_hand for f in self.state.fragments)) and self.engine.advance(limit):
            pass  # Contributions still buffered at the limit can no longer reach a quorum.
        if self._busy:
            self.notes.append("contributions were left over")

    @property
    def _busy(self) -> bool:
        state = self.state
        return bool(state.verifying or state.rounds) or any(member.live for member in state.members.values())

    def _entry(self) -> bytes:
        return b"%d-0" % next(self._entries)

    def _arrival(self, worker: SimulatedWorker, message: messages.Message, entry: bytes | None = None) -> Received:
        return Received(worker.name, self._entry() if entry is None else entry, message)

    def _post(self, worker: SimulatedWorker, message: messages.Message) -> None:
        self.engine.later(self.latency_s, self._arrival(worker, message))

    # --- workers ------------------------------------------------------------------------------------------

    def _begin_step(self, worker: SimulatedWorker) -> None:
        took = worker.next_step()
        self.engine.at(self.now + took, lambda: self._step(worker, took))

    def _step(self, worker: SimulatedWorker, took: float) -> None:
        if self._over or worker.over:
            return
        worker.train_s += took
        tokens, worker.loss = worker.trainer.step(self.now / self.end)
        worker.ledger.step(tokens)
        worker.learner.boundary(worker.loss, lambda item: self._send(worker, item), worker.step_s)
        self._report(worker)
        self._begin_step(worker)

    def _vitals(self, worker: SimulatedWorker) -> Vitals:
        return Vitals(worker.step_s, worker.loss, worker.train_s, life_s=self.now - worker.began, load=worker.load())

    def _report(self, worker: SimulatedWorker) -> None:
        transfer_s = self.latency_s + max(worker.up_s, worker.down_s)
        message = self._vitals(worker).message(worker.incarnation, worker.learner, transfer_s=transfer_s)
        self.engine.later(self.latency_s, self._arrival(worker, message, b""))

    def _send(self, worker: SimulatedWorker, item: Outgoing | DeclinedCall) -> None:
        if isinstance(item, DeclinedCall):
            self._post(worker, item.message(worker.incarnation))
            return
        entry = self._entry()
        self._payloads[entry] = decode(item.encoded.codec, item.payload(), item.encoded.size, item.encoded.exact)
        contribution = item.message(worker.incarnation, _claim(worker.name, bytes(32)))
        worker.up_free = max(self.now, worker.up_free) + worker.up_s
        worker.moves(worker.up_free)
        self.engine.later(worker.up_free - self.now + self.latency_s, self._arrival(worker, contribution, entry))
        self.engine.at(worker.up_free, partial(self._sent, worker))

    def _sent(self, worker: SimulatedWorker) -> None:
        if worker.up_free <= self.now:
            worker.learner.network_free(worker.fetching)

    # --- instructions of the core -------------------------------------------------------------------------

    def begin(self, work: do.Instruction) -> None:
        match work:
            case do.Fetch(offer=offer):
                self.engine.later(0.0, self._fetched_payload(offer))
            case do.Merge():
                self._merge(work)

    def _fetched_payload(self, offer: Offer) -> Fetched:
        fragment = self.layout.fragments[offer.message.fragment]
        delta = self._payloads[offer.entry]
        course = self._courses[fragment.index]
        sample = course.sample(delta)
        self._samples[offer.entry] = sample
        agreement = course.agreement(offer.sender, sample)
        length = norm(delta[: fragment.weights])
        return Fetched(offer.message.incarnation, offer.sender, offer.entry, length, agreement)

    def store(self, instruction: do.Instruction) -> None:
        match instruction:
            case do.Consume(entries=entries):
                for entry in entries:
                    self._payloads.pop(entry, None)
                    self._samples.pop(entry, None)
            case do.CloseBooks(incarnation=incarnation, books=books):
                self._merged[incarnation] = weighted([applied for applied, _, _ in books], self.state.sizes)
            case do.Note(what="ledger mismatch" | "refused", reason=reason):
                self.notes.append(reason)

    def receive(self, number: int, message: messages.Message, reason: str) -> None:
        match message:
            case messages.Call():
                self._call(message)
            case messages.Merged():
                self.on_merged(message)
                self._deliver(number, message.verdicts)
                self._commit(message)
            case messages.Verdicts():
                self._deliver(number, message.verdicts)
            case messages.Recall():
                self._recall(message)
                self._deliver(number, [])
            case _:
                self._deliver(number, [])

    def _merge(self, order: do.Merge) -> None:
        new = next_version(
            self._merger,
            self.layout.fragments[order.fragment],
            self._versions[order.fragment],
            [self._payloads[offer.entry] for offer, _ in order.parts],
            [weight for _, weight in order.parts],
            broadcast=self.spec.workers.broadcast,
            bounded=[offer.message.push_number > 0 for offer, _ in order.parts],
            last=order.last,
            averaged=order.averaged,
            plain=order.plain,
            orthogonal=order.orthogonal,
            share=order.share,
        )
        self._merging_until.sort()
        took_s = max(0.0, self._merging_until[0] - self.now) + self._merge_s(order.fragment, len(order.parts))
        self._merging_until[0] = self.now + took_s
        if isinstance(new, str):
            self.engine.later(took_s, MergeFinished(order.round, None, new))
            return
        course = self._courses[order.fragment]
        course.merged([(offer.sender, self._samples.get(offer.entry), weight) for offer, weight in order.parts])
        self._prepared[order.round] = new
        self.engine.later(took_s, MergeFinished(order.round, _claim("_", _digest(new.theta))))

    def _merge_s(self, fragment: int, workers: int) -> float:
        if self.merge_s:
            return self.merge_s[fragment]
        return merge_seconds(self.layout.fragments[fragment], self._merger.rules, workers)

    def _worker_weights(self, fragment: int) -> Float32:
        """Return the workers' copy of the newest version."""
        version = self._versions[fragment]
        exact = self.layout.fragments[fragment].exact
        if self.spec.workers.broadcast == "fp32":
            return version.theta
        copy = worker_copy(version.theta, version.worker_weights, exact)
        return decode(codec_of(copy, version.theta.size, exact), copy, version.theta.size, exact)

    def _call(self, call: messages.Call) -> None:
        def arrive() -> None:
            for worker in self.workers:
                worker.learner.receive(call)
                worker.learner.distant = worker.incarnation in call.distant
                self._defer(worker, worker.incarnation in call.deferred)
                if worker.incarnation in call.called and (answer := worker.learner.call(call)) is not None:
                    self._send(worker, answer)

        self.engine.at(self.now + self.latency_s, arrive)

    def _commit(self, merged: messages.Merged) -> None:
        fragment = merged.fragment
        self._versions[fragment] = self._prepared.pop(merged.round)
        self.theta[fragment] = self._versions[fragment].theta
        worker_weights = self._worker_weights(fragment)
        version = NewVersion(fragment, merged.version, merged.claim.digest, worker_weights, merged.timeline)

        def arrive() -> None:
            for worker in self.workers:
                worker.wanted[version.fragment] = version
                self._fetch(worker)

        self.engine.at(self.now + self.latency_s, arrive)

    def _recall(self, recall: messages.Recall) -> None:
        def arrive() -> None:
            for worker in self.workers:
                if worker.incarnation in recall.incarnations:
                    self._defer(worker, deferred=False)

        self.engine.at(self.now + self.latency_s, arrive)

    def _defer(self, worker: SimulatedWorker, deferred: bool) -> None:
        worker.deferred = deferred
        self._fetch(worker)

    def _fetch(self, worker: SimulatedWorker) -> None:
        """Fetch one version after the other, of each fragment only the newest."""
        while worker.wanted and worker.fetching is None and not worker.deferred:
            version = worker.wanted.pop(next(iter(worker.wanted)))
            if worker.down_s:
                worker.fetching = version.fragment
                worker.moves(self.now + worker.down_s)
                self.engine.at(self.now + worker.down_s, partial(self._fetched, worker, version))
                return
            worker.learner.offer(version)

    def _fetched(self, worker: SimulatedWorker, version: NewVersion) -> None:
        worker.fetching = None
        worker.learner.offer(version)
        self._fetch(worker)

    def _deliver(self, number: int, verdicts: list[messages.Verdict]) -> None:
        """Let every worker read an entry of the broadcast: outcomes come before the version they belong to."""

        def arrive() -> None:
            for worker in self.workers:
                for verdict in verdicts:
                    if verdict.incarnation == worker.incarnation:
                        worker.ledger.record_outcome(verdict)
                worker.ledger.read(number)

        self.engine.at(self.now + self.latency_s, arrive)

    # --- results ------------------------------------------------------------------------------------------

    @property
    def processed(self) -> int:
        return sum(int(worker.ledger.report()["processed"]) for worker in self.workers)

    @property
    def merged_share(self) -> float:
        """The parameter-weighted share of trained tokens that was merged."""
        return sum(map(self.merged_of, self.workers)) / max(1, self.processed)

    def share_of(self, worker: SimulatedWorker) -> float:
        return self.merged_of(worker) / max(1, worker.ledger.processed)

    def merged_of(self, worker: SimulatedWorker) -> float:
        """Return one worker's merged tokens, weighted by the fragments' parameters."""
        member = self.state.members.get(worker.incarnation)
        if member is not None:
            return weighted(member.account.applied, self.state.sizes)
        return self._merged[worker.incarnation]


def _digest(theta: Float32) -> bytes:
    return hashlib.sha256(theta.data).digest()


def _claim(owner: str, digest: bytes) -> messages.Claim:
    """Return a blob reference for a payload that is never sent."""
    return messages.Claim(owner=owner, id="ab", bytes=1, chunk_bytes=1, codec="fp32", hashes=[], digest=digest)
