"""Draws a job and a fleet from a seed. These are the true values, of which the host sees only measurements."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from random import Random
from typing import Literal

MICRO_BATCH = 32
FRAGMENTS = 8
WARM_UP_SHARE = 0.05
RATES_MBIT = (20, 50, 100, 100, 300, 1000, 1000)


@dataclass(frozen=True)
class Job:
    """All times are those of a machine with the speed 1. Each epoch ends with an evaluation and a save."""

    front_end: Literal["loop", "Trainer", "Lightning"]
    optimizer: Literal["Adam", "SGD", "SGD with BatchNorm"]
    parameters: float
    largest_fragment: float  # as a share of the parameters
    batch_s: float
    fixed_share: float  # of a batch's time, which a smaller batch does not save
    repeat_s: float  # in which a loop passes another worker's batch
    sync_s: float  # that one synchronization of the whole model takes from a worker's training
    accumulation: int
    epoch_steps: int
    epochs: int
    evaluation_s: float
    noise: float  # the ratio of noise to signal in the squared gradient of one step
    decays: bool  # whether the learning rate falls linearly to zero
    reveals_length: bool

    @property
    def is_loop(self) -> bool:
        return self.front_end == "loop"

    @property
    def takes_long_strides(self) -> bool:
        return self.is_loop or (self.optimizer == "Adam" and self.steps >= 500)

    @property
    def steps(self) -> int:
        return self.epochs * self.epoch_steps

    @property
    def step_items(self) -> int:
        return MICRO_BATCH * self.accumulation

    @property
    def step_s(self) -> float:
        return self.batch_s * self.accumulation

    @property
    def fragment_shares(self) -> list[float]:
        others = FRAGMENTS - 1
        return [self.largest_fragment, *[(1 - self.largest_fragment) / others] * others]

    def part_s(self, items: float) -> float:
        """Return the time of a trainer's step of so many items."""
        fixed = self.fixed_share * math.ceil(items / MICRO_BATCH)
        return self.batch_s * (fixed + (1 - self.fixed_share) * items / MICRO_BATCH)

    def rate_headroom(self, step: float) -> float:
        if not self.decays:
            return 1.0
        return max(1.0, (1 - WARM_UP_SHARE) / max(0.001, 1 - step / self.steps))


@dataclass(frozen=True)
class Machine:
    speed: float
    mbit: float  # in each direction


@dataclass(frozen=True)
class Scenario:
    """The host runs on the first machine, so all other workers share that machine's link."""

    seed: int
    job: Job
    machines: tuple[Machine, ...]

    @property
    def alone_s(self) -> float:
        """The script's own time on the fastest machine."""
        job = self.job
        return (job.steps * job.step_s + job.epochs * job.evaluation_s) / max(one.speed for one in self.machines)

    def without_last_worker(self) -> Scenario:
        return replace(self, machines=self.machines[:-1])

    def with_faster_link(self) -> Scenario:
        """Triple the slowest link, or all that are equally slow."""
        slowest = min(one.mbit for one in self.machines)
        machines = (replace(one, mbit=3 * slowest) if one.mbit == slowest else one for one in self.machines)
        return replace(self, machines=tuple(machines))

    def describe(self) -> str:
        job = self.job
        length = "" if job.reveals_length else " of unknown length"
        fleet = ", ".join(f"{one.speed:g} at {one.mbit:g}" for one in self.machines)
        return (
            f"{job.front_end}{length}, {job.optimizer}, {job.parameters / 1e6:.0f}M, "
            f"{job.epochs} × {job.epoch_steps:,} steps of {job.step_s:.2f} s; speeds {fleet} Mbit/s"
        )


def _between(random: Random, low: float, high: float) -> float:
    return math.exp(random.uniform(math.log(low), math.log(high)))


def _draw_job(random: Random) -> Job:
    front_end = random.choice(("loop", "loop", "loop", "Trainer", "Lightning"))
    parameters = _between(random, 3e6, 300e6)
    batch_s = _between(random, 0.08, 2.0)
    accumulation = random.choice((1, 1, 1, 2, 4, 8))
    epochs = round(_between(random, 3, 80))
    epoch_s = 3600 * _between(random, 1, 12) / epochs
    decays = random.random() < 0.7
    return Job(
        front_end=front_end,
        optimizer=random.choice(("Adam", "Adam", "Adam", "SGD", "SGD with BatchNorm")),
        parameters=parameters,
        largest_fragment=random.choice((1 / FRAGMENTS, 0.21)),
        batch_s=batch_s,
        fixed_share=random.uniform(0.05, 0.4),
        repeat_s=batch_s * _between(random, 0.01, 0.1),
        sync_s=parameters * _between(random, 0.5e-9, 5e-9),
        accumulation=accumulation,
        epoch_steps=max(20, round(epoch_s / batch_s / accumulation)),
        epochs=epochs,
        evaluation_s=epoch_s * _between(random, 0.005, 0.3),
        noise=_between(random, 3, 300),
        decays=decays,
        reveals_length=front_end != "loop" or (decays and random.random() < 0.85),
    )


def draw(seed: int) -> Scenario:
    random = Random(seed)
    job = _draw_job(random)
    count = random.choice((2, 2, 3, 3, 4, 4, 5, 6, 8))
    speeds = [1.0] * count
    if random.random() < 0.7:
        speeds[1:] = [round(random.uniform(0.2, 1.0), 2) for _ in speeds[1:]]
        random.shuffle(speeds)
    rates = [random.choice(RATES_MBIT)] * count
    if random.random() < 0.5:
        rates = [random.choice(RATES_MBIT) for _ in rates]
    return Scenario(seed, job, tuple(map(Machine, speeds, rates, strict=True)))
