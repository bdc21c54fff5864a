"""An unchanged loop in virtual time, whose host shares the first worker's machine and link.

The other workers share that link in each direction. The script evaluates after each epoch.
"""

from collections import deque
from dataclasses import dataclass, field
from statistics import fmean

from anabranch.engines.time_account import TimeAccount
from anabranch.orchestrator.core.instructions import Merge
from anabranch.orchestrator.core.job import progress
from anabranch.queue.protocol.messages import (
    ANY_DATASET,
    Call,
    Capacity,
    JobRecipe,
    Merged,
    RangeRequest,
    Recall,
    ScriptPace,
)
from anabranch.spec import parse_spec
from tests.support.core.bench import Bench, only, told

BATCH = 32
RECIPE = JobRecipe(steps=0, batch=BATCH, averaged=True, sliced=True)
FRAGMENTS = 8
TICK_S = 0.1
BATCH_S = 0.2
EPOCH_BATCHES = 200
EVALUATION_S = 2.0
LEAD_BATCHES = 20
WHOLE_UPDATES = 7.5  # A whole version is as large as so many updates.


@dataclass
class Transfer:
    fragment: int
    version: int
    tokens: int
    left_s: float  # if it had the link to itself


@dataclass
class Worker:
    puppet: object
    fragment_s: float
    account: TimeAccount
    stage: str = "training"  # or "merging", "downloading", "evaluating", "hung"
    speed: float = 1.0  # as it reports it
    slowness: float = 1.0  # by which its batches and evaluations really take longer
    link_weight: float = 1.0  # with which its uploads compete for a shared link
    missed: int = 0
    is_deferred: bool = False
    position: float = 0.0
    own_steps: float = 0.0
    epochs: int = 0
    since: float = 0.0
    versions: tuple = ()  # that its pause waits for
    uploads: deque = field(default_factory=deque)
    downloads: deque = field(default_factory=deque)
    times_s: deque = field(default_factory=lambda: deque(maxlen=4))


class LinkedLoop:
    """`update_s` is the time in which one update of the whole model crosses an idle link.

    The script reveals that it has so many `epochs`.
    """

    def __init__(self, workers, update_s, *, expected_workers=0, exact_epochs=True, epochs=1000):
        self.bench = Bench(parse_spec({"job": {"exact_epochs": exact_epochs}}), sizes=[100_000] * FRAGMENTS)
        self.expected_batches = max(1, epochs * EPOCH_BATCHES)
        self.workers = {}
        self.merges = []  # the number of updates in each
        self.batch_s = {}  # the real time of a batch, by the number of workers that train. They report BATCH_S.
        self._expected_workers = expected_workers
        self.shares_link = True  # Otherwise, each worker's own link is the slow one.
        self.evaluation_s = EVALUATION_S
        self.merge_s = 0.0  # The host merges one fragment after the other.
        self._merging = deque()  # each order, and when it is done
        self._seen = 0
        for number in range(workers):
            self.join(f"w{number}", update_s / FRAGMENTS if number else 0.0)
        self._began_at = self.bench.now

    def join(self, name, fragment_s):
        puppet = self.bench.worker(name, step_s=BATCH_S)
        worker = Worker(puppet, fragment_s, TimeAccount(0, lambda: self.bench.now, epoch_batches=EPOCH_BATCHES))
        self.workers[name] = worker
        fields = {"items": 1000, "fingerprint": ANY_DATASET, "wanted": 2, "after": 0, "recipe": RECIPE}
        self.bench.say(name, RangeRequest(incarnation=puppet.incarnation, capacity=self._capacity(worker), **fields))
        self._report(worker, is_waiting=False)

    @property
    def training(self):
        state = self.bench.state
        return sorted(state.members[number].name for number in state.job.batches)

    def run(self, epochs):
        """Return the first worker's speed-up so far, once it has ended so many epochs."""
        alone_s = epochs * (EPOCH_BATCHES * BATCH_S + self.evaluation_s)
        self.run_until(lambda: self.workers["w0"].epochs == epochs, 4 * alone_s)
        return alone_s / (self.bench.now - self._began_at)

    def run_until(self, is_over, most_s):
        deadline = self.bench.now + most_s
        while not is_over():
            assert self.bench.now < deadline, "the job has stalled"
            self.bench.engine.elapse(TICK_S)
            self._follow_the_core()
            self._transfer("uploads", self._uploaded)
            self._transfer("downloads", self._downloaded)
            status = progress.status(self.bench.state, self.bench.state.job)
            for worker in self._connected():
                self._report(worker, is_waiting=self._advance(worker, status))

    def _connected(self):
        return [worker for worker in self.workers.values() if not worker.puppet.silent]

    def _follow_the_core(self):
        said = self.bench.log[self._seen :]
        self._seen = len(self.bench.log)
        for order in only(Merge, said):
            self.merges.append(len(order.parts))
            begins_at = self._merging[-1][1] if self._merging else self.bench.now
            self._merging.append((order, begins_at + self.merge_s))
        while self._merging and self._merging[0][1] <= self.bench.now:
            self.bench.commit(self._merging.popleft()[0])
        for worker in self._connected():
            puppet = worker.puppet
            for call in told(Call, said):
                self._defer(worker, puppet.incarnation in call.deferred)
                if puppet.incarnation in call.called and worker.stage != "hung":
                    tokens = puppet.held[call.fragment]
                    worker.uploads.append(Transfer(call.fragment, call.base, tokens, worker.fragment_s))
            if any(puppet.incarnation in recall.incarnations for recall in told(Recall, said)):
                self._defer(worker, False)
            for merged in [] if worker.is_deferred else told(Merged, said):
                own = [v.tokens for v in merged.verdicts if v.incarnation == puppet.incarnation and v.applied]
                worker.downloads.append(Transfer(merged.fragment, merged.version, sum(own), worker.fragment_s))

    def _defer(self, worker, is_deferred):
        if worker.is_deferred and not is_deferred:
            for fragment in self.bench.state.fragments:
                updates = min(WHOLE_UPDATES, fragment.version - worker.puppet.adopted[fragment.index])
                worker.downloads.append(Transfer(fragment.index, fragment.version, 0, updates * worker.fragment_s))
        worker.is_deferred = is_deferred

    def _transfer(self, way, finish):
        busy = [worker for worker in self._connected() if getattr(worker, way)]
        sharing = max(1, sum(worker.fragment_s > 0 for worker in busy)) if self.shares_link else 1
        for worker in busy:
            queue = getattr(worker, way)
            budget_s = TICK_S / sharing
            if way == "uploads" and self.shares_link and worker.fragment_s:
                budget_s *= worker.link_weight / fmean(one.link_weight for one in busy if one.fragment_s)
            while queue and queue[0].left_s <= budget_s:
                done = queue.popleft()
                budget_s -= done.left_s
                worker.times_s.append(worker.fragment_s * sharing)
                finish(worker, done)
            if queue:
                queue[0].left_s -= budget_s

    def _uploaded(self, worker, done):
        self.bench.contribute(worker.puppet.name, done.fragment, base=done.version, tokens=done.tokens)

    def _downloaded(self, worker, done):
        if worker.stage != "hung":
            puppet = worker.puppet
            puppet.adopted[done.fragment] = done.version
            puppet.held[done.fragment] -= done.tokens
            puppet.pending[done.fragment] -= done.tokens

    def _advance(self, worker, status):
        """Return whether the worker waits."""
        now = self.bench.now
        positions = status.positions
        puppet = worker.puppet
        is_training = puppet.incarnation in self.bench.state.job.batches
        position = int(worker.position)
        is_passed = status.done > position * BATCH
        if worker.stage == "training":
            return self._train(worker, status, is_training)
        if worker.stage == "merging" and is_training and positions and positions.own_weights:
            worker.account.end_wait(position, 0.0, is_training=False)
            worker.stage = "evaluating"
            worker.since = now
        is_merged = positions and (positions.merged >= position or is_passed) and not any(puppet.held)
        if worker.stage == "merging" and is_merged:
            worker.stage = "downloading"
            worker.versions = positions.versions
        if worker.stage == "downloading":
            has_versions = all(held >= wanted for held, wanted in zip(puppet.adopted, worker.versions, strict=True))
            if has_versions or (is_passed and not is_training):
                worker.account.end_wait(position, now - worker.since, is_training=is_training)
                worker.stage = "evaluating"
                worker.since = now
        if worker.stage == "evaluating" and now - worker.since >= worker.slowness * self.evaluation_s:
            worker.account.end_pause()
            worker.stage = "training"
            worker.epochs += 1
        return worker.stage in ("merging", "downloading")

    def _train(self, worker, status, is_training):
        slowest = status.done / BATCH
        if is_training:
            turns = self.bench.state.slicing.turns
            share = turns[worker.puppet.incarnation] / sum(turns.values()) if turns else 1.0
            if worker.position > slowest + LEAD_BATCHES + self.bench.state.plan.extra_lead:
                return True
            steps = TICK_S / self.batch_s.get(len(self.training), BATCH_S) / worker.slowness
            reached = worker.position + steps / share
            worker.own_steps += steps
            worker.puppet.train(int(worker.own_steps))
            worker.own_steps %= 1
        else:
            reached = max(worker.position, slowest)
        end = (worker.epochs + 1) * EPOCH_BATCHES
        worker.position = min(reached, end)
        if worker.position == end:
            worker.stage = "merging"
            worker.since = self.bench.now
        return not is_training

    def _capacity(self, worker):
        position = int(worker.position)
        pace = ScriptPace(
            position=position,
            missed=worker.missed,
            accumulation=1,
            expected_batches=self.expected_batches,
            times=worker.account.times(position),
        )
        speed = worker.speed * BATCH / BATCH_S
        fields = {"items_per_s": speed, "alone_per_s": speed, "pace": pace, "noise": 0.1}
        fields |= {"rate_headroom": 1.0, "expected_workers": self._expected_workers}
        return Capacity(least=BATCH, most=BATCH, grain=BATCH, **fields)

    def _report(self, worker, *, is_waiting):
        worker.puppet.extra |= {
            "capacity": self._capacity(worker),
            "idle": is_waiting,
            "evaluating": worker.stage == "evaluating",
            "uploading": bool(worker.uploads),
            "downloading": bool(worker.downloads),
            "transfer_s": max(0.001, min(worker.times_s)) if len(worker.times_s) > 1 else 0.0,
        }
        self.bench.send(worker.puppet.heartbeat())
