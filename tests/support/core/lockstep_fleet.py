"""The core of a job in lockstep, with workers that follow its deals in virtual time.

A worker's *state* is the tuple of the sums that it has applied, and a sum is the tuple of the items in it. The right
model is therefore known exactly: every step has each of its items once.
"""

import math
from dataclasses import dataclass
from functools import partial
from itertools import count

from anabranch.orchestrator.core import events as ev
from anabranch.orchestrator.core import instructions as do
from anabranch.queue.protocol import messages as msg
from anabranch.spec import JobSpec
from tests.support.core.bench import Bench, claim, digest, make_spec, restored

FRAGMENTS = 2  # of a gradient
TRANSFER_S = 0.01
TICK_S = 0.05


@dataclass
class Worker:
    """Does what `engines/lockstep/replica.py` does, and never waits: `act` looks at the last deal."""

    name: str
    fleet: LockstepFleet
    item_s: float
    step: int = 0
    lineage: int | None = None
    state: tuple = ()
    grain: int = 1
    upload_rate: float = 0.0
    obstacle: str = ""
    is_leaving: bool = False
    bad_items: range = range(0)  # for which its loss is not finite
    sample: msg.ModelSample | None = None
    leads_s: tuple = ()
    retracts_at: int | None = None  # a step in which it sends a wrong gradient once, and then notices that
    busy_until: float = 0.0
    answered: int = 0
    own_part: tuple = ()
    announced: tuple = (None, 0.0)
    loads: int = 0
    items: int = 0

    @property
    def number(self):
        return self.fleet.puppets[self.name].incarnation

    def say(self, kind, **fields):
        self.fleet.say(self.name, kind(incarnation=self.number, **fields))

    def act(self):
        fleet = self.fleet
        deal = fleet.deal
        if (
            fleet.now < self.busy_until
            or fleet.puppets[self.name].silent
            or fleet.is_trained
            or fleet.has_local_steps
        ):
            return
        total = deal.previous
        if total and total.base == self.lineage and (total.claims or deal.lineage == self.answered):
            self.state += (fleet.blobs[total.claims[0].id] if total.claims else self.own_part,)
            self.lineage = deal.lineage
            self.step += 1
        if deal.snapshot.step > self.step:
            self.step = deal.snapshot.step
            self.lineage = None
        if self.number in deal.replicas and deal.step == self.step and deal.number != self.answered:
            self._serve(deal)
        if self.number not in deal.replicas or deal.number != self.answered:
            self._announce(deal)

    def _serve(self, deal):
        fleet = self.fleet
        if self.number in deal.loaders:
            self.state = fleet.blobs[deal.snapshot.optimizers.id] if deal.snapshot.optimizers else ()
            self.lineage = deal.snapshot.lineage
            self.loads += 1
        if self.lineage != deal.lineage:
            return
        if deal.publisher == self.number:
            self.answered = deal.number
            stored = fleet.put(self.name, self.state)
            self.say(msg.Published, deal=deal.number, weights=stored, optimizers=stored)
        elif deal.parts and not (self.obstacle or self.is_leaving):
            self.answered = deal.number
            place = deal.replicas.index(self.number)
            first = deal.step * fleet.batch + sum(deal.parts[:place])
            self.own_part = tuple(range(first, first + deal.parts[place]))
            self.items += len(self.own_part)
            self.busy_until = fleet.now + self.item_s * len(self.own_part)
            fleet.engine.at(self.busy_until, partial(self._send, deal, self.own_part))

    def _send(self, deal, part):
        if self.fleet.puppets[self.name].silent:
            self.fleet.engine.at(self.fleet.now + 1.0, partial(self._send, deal, part))
            return
        if self.retracts_at == deal.step:
            self.retracts_at = None
            self._send_fragments(deal, (-1,))
            self.say(msg.Ready, deal=deal.number, step=self.step, lineage=self.lineage, retracts=True)
            return
        size = len(part)
        loss = math.nan if any(item in self.bad_items for item in part) else size
        measured = {"upload_rate": self.upload_rate, "exchange_s": self.fleet.exchange_s, "sample": self.sample}
        measured["leads_s"] = list(self.leads_s)
        self.say(msg.StepReport, deal=deal.number, tokens=size, items=size, loss=loss, **measured)
        self._send_fragments(deal, part)

    def _send_fragments(self, deal, part):
        for index in range(FRAGMENTS if part and len(deal.replicas) > 1 else 0):
            stored = self.fleet.put(self.name, part)
            self.say(msg.GradientFragment, deal=deal.number, index=index, count=FRAGMENTS, elements=64, claim=stored)

    def _announce(self, deal):
        seen = deal.number if self.number in deal.replicas else 0
        fields = {"deal": seen, "step": self.step, "lineage": self.lineage, "grain": self.grain}
        fields |= {"elements": self.fleet.elements, "upload_rate": self.upload_rate}
        fields |= {"obstacle": self.obstacle, "is_leaving": self.is_leaving}
        if fields != self.announced[0] or self.fleet.now > self.announced[1] + 1.0:
            self.announced = fields, self.fleet.now
            self.say(msg.Ready, **fields)


class LockstepFleet(Bench):
    """A job of so many `steps`. `model` is the state that the run's committed weights have."""

    def __init__(self, steps=40, batch=8, method="auto", elements=0, exchange_s=0.0):
        self.elements = elements  # The workers only report this and the next.
        self.exchange_s = exchange_s
        self.expected_workers = 0
        self.doubt = ""
        self.reports_speeds = True
        self.steps_of_job = steps
        self.batch = batch
        self.deal = msg.Deal()
        self.workers = {}
        self.blobs = {}
        self.model = ()
        self._prepared = {}
        self._ids = count(1)
        self._lives = count(2)
        super().__init__(make_spec().model_copy(update={"job": JobSpec(method=method)}))
        self._tick()

    @property
    def is_trained(self):
        return self.state.job is not None and self.state.job.stage == "trained"

    @property
    def has_local_steps(self):
        return self.state.job is not None and not self.state.job.recipe.lockstep

    @property
    def right_model(self):
        return tuple(tuple(range(step * self.batch, (step + 1) * self.batch)) for step in range(self.steps_of_job))

    def put(self, owner, content):
        stored = claim(owner).model_copy(update={"id": f"{next(self._ids):x}"})
        self.blobs[stored.id] = content
        return stored

    def add(self, name, item_s=0.05, **fields):
        self.workers[name] = Worker(name, self, item_s, **fields)
        self._enter(self.workers[name])
        return self.workers[name]

    def _enter(self, worker):
        self.join(worker.name, life=next(self._lives))
        speed = 1 / worker.item_s if self.reports_speeds else 0.0
        measured = {"items_per_s": speed, "alone_per_s": speed, "expected_workers": self.expected_workers}
        capacity = msg.Capacity(least=1, most=self.batch, grain=1, against_local_steps=self.doubt, **measured)
        self.puppets[worker.name].extra["capacity"] = capacity
        recipe = msg.JobRecipe(
            steps=self.steps_of_job, batch=self.batch, lockstep=True, averaged=True, response="normalized"
        )
        request = {"items": 100, "fingerprint": msg.ANY_DATASET, "wanted": 1, "after": 0}
        worker.say(msg.RangeRequest, recipe=recipe, capacity=capacity, **request)

    def silence(self, name, is_silent=True):
        self.puppets[name].silent = is_silent

    def copy_of_state(self):
        return restored(self.state, self.now, self.engine.broadcast), self.model

    def go_back_to(self, copy):
        """The server has lost its writes since this copy."""
        state, self.model = copy
        state.nonce = f"leader{next(self._ids)}"
        self.engine.succeed(state)
        self.send(ev.Returned("the server was restarted"))

    def until(self, condition, within_s=600.0):
        deadline = self.now + within_s
        while not condition():
            assert self.now < deadline, self.state.lockstep
            self.elapse(TICK_S)

    def reach(self, step):
        self.until(lambda: self.deal.step >= step)

    def finish(self):
        self.until(lambda: self.is_trained)
        assert self.model == self.right_model

    def _tick(self):
        self.engine.at(self.now + TICK_S, self._tick)
        for worker in list(self.workers.values()):
            if worker.number not in self.state.members and not self.puppets[worker.name].silent:
                self._enter(worker)
            worker.act()

    # --- the host's shell ---------------------------------------------------------------------------------

    def begin(self, work):
        if isinstance(work, do.SumGradients):
            total = self.put("_", tuple(item for part in work.parts for item in self.blobs[part.claim.id]))
            self.engine.later(TRANSFER_S, ev.GradientsSummed(work.deal, work.index, total))
        elif isinstance(work, do.FetchSnapshot):
            self._prepared |= dict.fromkeys(work.rounds, self.blobs[work.weights.id])
            digests = tuple(digest(index, work.deal % 256) for index in range(len(work.rounds)))
            self.engine.later(TRANSFER_S, ev.SnapshotFetched(work.deal, digests))

    def receive(self, number, message, reason):
        if isinstance(message, msg.Deal):
            self.deal = message

    def store(self, instruction):
        if isinstance(instruction, do.Commit):
            self.model = self._prepared[instruction.round]
