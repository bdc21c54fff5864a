"""Simulated workers that share a job through the product's own leases, division, progress and stages."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from anabranch._util.shuffle import Indices
from anabranch.engines.pretraining import PretrainingCheck
from anabranch.queue.protocol import messages
from anabranch.queue.protocol.messages import JobRecipe, JobStatus
from anabranch.simulate.world import SimulatedWorker, World
from anabranch.workers.member.heartbeat import HEARTBEAT_SHARE, Vitals
from anabranch.workers.member.steps.chooser import StepChooser
from anabranch.workers.member.steps.data_ranges import DataFeed, Items, JobRequest
from anabranch.workers.member.steps.step_sizes import StepSizes

POLL_S = 0.05
FINGERPRINT = "0" * 16

#: Trains on these positions when this share of the job is done, with a factor on the rate. Returns the tokens
#: (0 without a step) and the loss.
Train = Callable[[Indices, float, float], tuple[int, float]]


@dataclass
class Sharing:
    """A worker's side of the job."""

    chooser: StepChooser
    train: Train
    seconds: Callable[[int], float]  # of a step with so many items
    pretraining: PretrainingCheck | None = None
    asking: bool = False
    idle: bool = False
    trained: list[int] = field(default_factory=list)  # positions


class JobWorld(World):
    status: JobStatus | None = None

    def __post_init__(self) -> None:
        self.sharing: dict[str, Sharing] = {}
        super().__post_init__()

    def join(
        self, name: str, trainer: Any, recipe: JobRecipe, sizes: StepSizes, seconds: Callable[[int], float]
    ) -> SimulatedWorker:
        """Add a worker. `trainer` has a `store`, a `train` method and `can_boost`, and gets its `planner`."""
        worker = self.add(name, seconds(recipe.batch), trainer)
        request, ask = JobRequest(recipe, sizes.capacity), partial(self._ask, worker)
        feed = DataFeed(1, FINGERPRINT, 0, worker.ledger, ask, request, lambda: self.now)
        chooser = StepChooser(feed, sizes, lambda: self.status, lambda: worker.incarnation)
        chooser.boosts = trainer.can_boost
        trainer.chooser = chooser
        self.sharing[name] = Sharing(chooser, trainer.train, seconds)
        self._beat(worker)
        self._begin_step(worker)
        return worker

    def train(self) -> None:
        """Run until the job's final model is ready."""
        while self.status is None or self.status.stage != "trained":
            if not self.engine.advance(self.end):
                raise AssertionError(f"the job did not end: {self.state.job}")

    def _ask(self, worker: SimulatedWorker) -> None:
        own = self.sharing[worker.name]
        if not own.asking and (wanted := own.chooser.feed.wanted):
            own.asking = True
            self._post(worker, own.chooser.feed.request(worker.incarnation, wanted))

    def _beat(self, worker: SimulatedWorker) -> None:
        if not worker.over:
            self._report(worker)
            self.engine.at(self.now + HEARTBEAT_SHARE * self.spec.workers.heartbeat_s, partial(self._beat, worker))

    def _begin_step(self, worker: SimulatedWorker) -> None:
        if (own := self.sharing.get(worker.name)) is None or worker.over:
            return
        items = own.chooser.reserve(0)
        own.idle = items is None and own.chooser.idle
        if items is None:
            own.chooser.feed.pass_over()
            self._end_of_step(worker)
            self.engine.at(self.now + POLL_S, partial(self._begin_step, worker))
            return
        boost = own.chooser.begin(items)
        recipe, worker.step_s = own.chooser.status.recipe, own.seconds(items.indices.size)
        done = own.chooser.done / (recipe.steps * recipe.batch)
        self.engine.at(self.now + worker.step_s, partial(self._train, worker, items, done, boost))

    def _train(self, worker: SimulatedWorker, items: Items, done: float, boost: float) -> None:
        if worker.over:
            return
        own = self.sharing[worker.name]
        tokens, worker.loss = own.train(items.indices, done, boost)
        own.trained += items.indices.tolist()
        if tokens:
            worker.ledger.step(tokens)
        worker.train_s += worker.step_s
        own.chooser.end(items, worker.step_s)
        self._end_of_step(worker)
        self._begin_step(worker)

    def _end_of_step(self, worker: SimulatedWorker) -> None:
        worker.learner.boundary(worker.loss, partial(self._send, worker), worker.step_s)
        self._report(worker)

    def _vitals(self, worker: SimulatedWorker) -> Vitals:
        vitals = super()._vitals(worker)
        if (own := self.sharing.get(worker.name)) is not None:
            vitals.idle, vitals.capacity = own.idle, own.chooser.sizes.capacity
            if own.pretraining is not None:
                vitals.capacity = vitals.capacity.model_copy(update={"pretraining": own.pretraining.finding})
        return vitals

    def _send(self, worker: SimulatedWorker, item: Any) -> None:
        if not worker.over:  # A killed worker answers no call.
            super()._send(worker, item)

    def receive(self, number: int, message: messages.Message, reason: str) -> None:
        super().receive(number, message, reason)
        if isinstance(message, JobStatus):
            self.engine.at(self.now + self.latency_s, partial(setattr, self, "status", message))
        elif isinstance(message, messages.Leases):
            self.engine.at(self.now + self.latency_s, partial(self._leased, message))

    def _leased(self, message: messages.Leases) -> None:
        [own] = [self.sharing[one.name] for one in self.workers if one.incarnation == message.incarnation]
        own.chooser.feed.take(message.leases, exhausted=message.exhausted, refused=message.refused)
        own.asking = message.exhausted  # The run remembers what it has not granted yet.
