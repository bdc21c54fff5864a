"""A fleet on slow links, for which the product's planner chooses the stride and the number of workers that train."""

from __future__ import annotations

from contextlib import ExitStack
from statistics import harmonic_mean
from typing import NamedTuple

from anabranch.orchestrator.planning import measurements, search, stride
from anabranch.orchestrator.planning.situation import Situation, TrainingProfile, WorkerProfile
from anabranch.queue.protocol.messages import Capacity
from benchmarks.quality.loops.fleet import Worker
from benchmarks.quality.loops.scripts import Script
from benchmarks.quality.loops.slow_links import SlowLinkFleet

OFFERED = 4
REPLANNING_STEPS = 128
CLEAR_GAIN = 1.03  # for which the number of workers changes


class PlannedOutcome(NamedTuple):
    """A speed-up here is the script's batches divided by those of one worker. Transfers take no time."""

    loss: float
    workers: float = 1.0  # that have trained, on average
    speedup: float = 1.0
    unconstrained: float = 1.0  # the speed-up that the measured gradients would allow all offered workers


class PlannedFleet(SlowLinkFleet):
    def __init__(self, workers: list[Worker], inner_steps: int, *, knows_length: bool) -> None:
        super().__init__(workers, [1] * len(workers), inner_steps)
        self._offered = workers
        self._knows_length = knows_length
        self._counts: list[int] = []
        self._unconstrained: list[float] = []

    def measure(self) -> PlannedOutcome:
        loss = self.train().loss
        speedup = self._script.steps / self._workers[0].steps
        workers = sum(self._counts) / len(self._counts)
        return PlannedOutcome(loss, workers, speedup, harmonic_mean(self._unconstrained))

    def _discount(self, reports: dict[int, Capacity]) -> float:
        recipe = self._job.recipe
        step = int(self._job.done / recipe.batch)
        gradients = measurements.gradients(self._job, reports, is_settled=step >= measurements.MEASURING_STEPS)
        steps = self._script.steps if self._knows_length else max(measurements.ASSUMED_STEPS, 2 * step)
        job = TrainingProfile(recipe, steps, gradients=gradients, fixed_inner_steps=self._inner_steps)
        if step % REPLANNING_STEPS == 0:
            self._replan(job)
        count = len(self._workers)
        self._counts.append(count)
        unconstrained = stride.discount_of_turns(recipe.response, gradients, OFFERED, OFFERED, self._inner_steps)
        self._unconstrained.append(OFFERED * unconstrained)
        return stride.allowed_discount(job, count, [1.0] * count, self._inner_steps)

    def _replan(self, job: TrainingProfile) -> None:
        worker = WorkerProfile(batch_s=1.0, least=job.recipe.batch, most=job.recipe.batch)
        situation = Situation(job, dict.fromkeys(range(OFFERED), worker))
        present = min(search.forecasts(situation, self._dealt), key=search.rank)
        best = search.best_plan(situation)
        if present.drift <= 1 and present.batch_s <= CLEAR_GAIN * best.batch_s:
            return
        self._finish()
        count = len(best.candidate.shares)
        for joiner in self._offered[len(self._workers) : count]:
            self._reset(joiner)
        self._workers = self._offered[:count]
        self._dealt = dict.fromkeys(range(count), 1)


def as_planned(script: Script, seed: int, inner_steps: int, *, knows_length: bool = True) -> PlannedOutcome:
    with ExitStack() as stack:
        workers = [Worker(script, seed, stack) for _ in range(OFFERED)]
        return PlannedFleet(workers, inner_steps, knows_length=knows_length).measure()
