"""The workers of an unchanged loop, as the core sees them in virtual time."""

from anabranch.orchestrator.core.instructions import Merge
from anabranch.orchestrator.core.job import progress
from anabranch.orchestrator.core.rounds import job_share
from anabranch.orchestrator.core.status.view import view
from anabranch.queue.protocol.messages import ANY_DATASET, Capacity, JobRecipe, RangeRequest, ScriptPace
from tests.support.core.bench import Bench, make_spec, only

BATCH = 64
RECIPE = JobRecipe(steps=0, batch=BATCH, averaged=True, sliced=True)


class LoopJob:
    def __init__(self, *names, least=2, accumulation=0, recipe=RECIPE):
        self.bench = Bench(make_spec(in_flight=1))
        self.least = least
        self.accumulation = accumulation
        self.overhead = 0.0
        self.noise = 0.0
        self.repeat_s = {}
        self.positions = {}
        self.speeds = {}
        self.missed = {}
        self.scale_invariant = set()
        for name in names:
            self.join(name, recipe)

    def join(self, name, recipe=RECIPE, **reported):
        puppet = self.bench.worker(name)
        self.positions[name] = 0
        fields = {"items": 1000, "fingerprint": ANY_DATASET, "wanted": 2, "after": 0, "recipe": recipe}
        said = self.bench.say(
            name, RangeRequest(incarnation=puppet.incarnation, capacity=self.capacity(name), **fields)
        )
        self.report(name, **reported)
        return said

    def capacity(self, name):
        pace = ScriptPace(
            position=self.positions[name],
            missed=self.missed.get(name, 0),
            overhead=self.overhead,
            accumulation=self.accumulation,
            repeat_s=self.repeat_s.get(name, 0.0),
        )
        speed = self.speeds.get(name, 0.0)
        gradients = {"noise": self.noise * BATCH, "scale_invariant": name in self.scale_invariant}
        return Capacity(least=self.least, most=BATCH, grain=2, alone_per_s=speed, pace=pace, **gradients)

    def report(self, name, **fields):
        puppet = self.bench.puppets[name]
        puppet.extra |= {"capacity": self.capacity(name), **fields}
        self.bench.send(puppet.heartbeat())

    def run(self, seconds, *names):
        """These workers make ten steps a second."""
        for _ in range(round(10 * seconds)):
            self.bench.engine.elapse(0.1)
            for name in names:
                self.positions[name] += 1
                self.report(name)

    def settle(self):
        """Act as if every fragment had been merged since the last worker joined."""
        for fragment in self.bench.state.fragments:
            job_share.merged(self.bench.state, fragment)

    def merge(self, **steps):
        """Only these workers answer a round, each with so many steps. Return the steps by which the model moves."""
        mark = len(self.bench.log)
        for _ in range(3):
            self.bench.steps(**dict.fromkeys(self.positions, 2))
        [fragment] = {round_.fragment for round_ in self.bench.state.rounds.values()}
        for name, count in steps.items():
            self.bench.contribute(name, fragment, tokens=count * self.slices.get(name, 32), steps=count)
        self.bench.elapse(2.5)
        [order] = only(Merge, self.bench.log[mark:])
        self.bench.merge(order)
        total = sum(weight for _, weight in order.parts)
        return order.share * sum(offer.message.steps * weight / total for offer, weight in order.parts)

    @property
    def slices(self):
        return view(self.bench.state, self.bench.now)["job"]["batches"]

    @property
    def turns(self):
        state = self.bench.state
        return {state.members[number].name: count for number, count in state.slicing.turns.items()}

    @property
    def announced(self):
        return progress.status(self.bench.state, self.bench.state.job).positions

    @property
    def lead(self):
        return self.bench.state.members[self.announced.lead].name
