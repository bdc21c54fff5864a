"""Predicts the time and the drift of one candidate plan."""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass
from functools import cached_property

from anabranch.orchestrator.core.job.links import FINAL_TRANSFERS
from anabranch.orchestrator.core.rounds.grace import GRACE_HEADROOM
from anabranch.orchestrator.planning import drift, shares, stride
from anabranch.orchestrator.planning.situation import DivisionMode, Situation


@dataclass(frozen=True)
class CandidatePlan:
    """One possible division of a job. Workers that neither train nor rest follow it, and download every version."""

    mode: DivisionMode
    shares: dict[int, int]  # each training worker's items of a batch, or its turns
    factor: int = 1  # the script's batches that a trainer's parts add up to
    resting: frozenset[int] = frozenset()


@dataclass(frozen=True)
class PlanForecast:
    """The predicted time and drift of one candidate plan for a job."""

    candidate: CandidatePlan
    inner_steps: int
    discount: float
    seconds: dict[str, float]  # for each of the script's batches, by cause
    drift: float  # Above 1, the model would be worse (`drift.excess`).
    useful_share: float

    @cached_property
    def batch_s(self) -> float:
        return sum(self.seconds.values())

    @property
    def pause_s(self) -> float:
        """The part of `batch_s` that is spent in pauses."""
        return self.seconds["waiting"] + self.seconds["evaluation"]


def update_s(situation: Situation, training: Collection[int], resting: Collection[int]) -> float:
    """Return the time in which an update reaches these workers, while all that download share the host's link."""
    workers = situation.workers
    slowest_s = max(workers[number].link_s for number in training)
    if not any(workers[number].shares_host_link for number in training):
        return slowest_s
    sharing = sum(worker.shares_host_link for number, worker in workers.items() if number not in resting)
    return max(slowest_s, sharing * situation.network.host_link_s)


class PlanCost:
    """Predicts the time and the drift of one candidate plan. It holds whatever does not depend on H.

    Attributes:
        exchange_s: The shortest time between two merges of a fragment.
        period_s: The same, with time to wait for a late worker.
        steps_s: The time from each worker's step to its next.
        oversize: The examples that all workers train meanwhile, in steps of the script.
    """

    def __init__(self, situation: Situation, candidate: CandidatePlan) -> None:
        self.situation = situation
        self.candidate = candidate
        self._job = situation.job
        self._group = {number: situation.workers[number] for number in candidate.shares}
        self._total = sum(candidate.shares.values())
        network = situation.network
        self.update_s = update_s(situation, candidate.shares, candidate.resting)
        self.exchange_s = max(self.update_s, (self.update_s + network.merge_s) / network.in_flight)
        self.period_s = GRACE_HEADROOM * self.exchange_s
        self.steps_s = [self._step_s(number) for number in candidate.shares]
        self.speeds = [float(share) for share in candidate.shares.values()]
        self.oversize = 1.0
        if candidate.mode == "turns":
            self.oversize = drift.equal_workers(self.speeds) / self._job.accumulation
        elif candidate.mode == "parts":
            self.speeds = [part / step_s for part, step_s in zip(self.speeds, self.steps_s, strict=True)]
            _, fastest_s = max(zip(self.speeds, self.steps_s, strict=True))
            self.oversize = fastest_s * sum(self.speeds) / self._job.recipe.batch

    def _step_s(self, number: int) -> float:
        worker = self._group[number]
        share = self.candidate.shares[number]
        if self.candidate.mode == "turns":
            return max(self._job.accumulation, self._total / share) * shares.turn_s(worker, share / self._total)
        return self._job.accumulation * worker.seconds(share, self._job.recipe.batch)

    @property
    def extra_lead(self) -> int:
        """The batches that the fastest worker passes while the slowest one still evaluates."""
        if self.candidate.mode != "turns":
            return 0
        evaluations_s = [worker.evaluation_s for worker in self._group.values()]
        batches = (max(evaluations_s) - min(evaluations_s)) / min(self._batch_times_s(1.0))
        return int(min(batches, shares.longest_lead(self._job)))

    def forecast(self, inner_steps: int) -> PlanForecast:
        """Predict the candidate's seconds by cause, and its drift, with this sync interval."""
        job = self._job
        step_s = min(self.steps_s)
        shortest_stride = max(1.0, self.oversize * stride.cautious_discount(job, self.oversize))
        real_steps = max(inner_steps, (self.exchange_s + self.situation.network.late_s) / step_s)
        if job.has_paused and job.recipe.is_unchanged_loop:  # Each pause is a merge.
            real_steps = min(real_steps, math.ceil(job.pause_batches / job.accumulation / shortest_stride))
        least_discount = stride.least_discount(job, self.candidate.mode, self.oversize)
        discount = max(least_discount, stride.expected_discount(job, self.oversize, self.speeds, real_steps))
        workers = drift.equal_workers(self.speeds)
        merges = job.steps / real_steps / max(1.0, self.oversize * discount)
        seconds = self._seconds(discount, real_steps * step_s)
        excess = drift.excess(workers, real_steps, shortest_stride, job.steps)
        if job.is_fragile:
            gain = 1.0 if job.exact_epochs else len(self.speeds) * least_discount  # The user has chosen that.
            excess = drift.fragile_excess(workers, real_steps, gain, job.steps, job.gradients.noise)
        elif job.may_be_fragile and self.candidate.mode != "turns" and workers > 1:
            # Smaller batches do lasting harm before that is certain, and only turns can make up for them.
            excess = drift.rarity(workers, real_steps, job.steps)
        return PlanForecast(
            self.candidate, inner_steps, discount, seconds, excess, drift.useful_share(workers, merges)
        )

    def _seconds(self, discount: float, period_s: float) -> dict[str, float]:
        job = self._job
        workers = self._group.values()
        ideal_s = 1 / sum(1 / worker.batch_s for worker in workers)
        divided_s = max(self._batch_times_s(1.0))
        trained_s = max(self._batch_times_s(discount))
        sync_s = ideal_s * sum(worker.sync_s / worker.batch_s for worker in workers)
        pauses = 1 / job.pause_batches if job.pause_batches else 0.0
        seconds = {
            "training": ideal_s,
            "division": divided_s - ideal_s,  # repetitions, small batches and unequal loads
            "further batches": trained_s - divided_s,
            "synchronization": trained_s * sync_s / period_s,
            "waiting": pauses * self._wait_s(),
            "evaluation": pauses * self._evaluation_s(discount),
            "end": FINAL_TRANSFERS * self.update_s / (job.steps * job.accumulation),
        }
        seconds["unexplained"] = (self._slowdown() - 1) * sum(seconds.values())
        return seconds

    def _batch_times_s(self, discount: float) -> list[float]:
        """List the time in which each worker advances by one batch. A trainer's workers wait for nobody."""
        if self.candidate.mode == "parts":
            return [self._job.recipe.batch / discount / sum(self.speeds)]
        if self.candidate.mode == "slices":
            return [step_s / self._job.accumulation for step_s in self.steps_s]
        dealt = self.candidate.shares.items()
        return [shares.turn_s(self._group[number], count / self._total / discount) for number, count in dealt]

    def _wait_s(self) -> float:
        """A loop's single worker evaluates its own weights. A trainer's may need the host's checkpoint."""
        if len(self._group) > 1:
            return max(0.0, self.period_s + self.situation.network.extra_wait_s)
        return 0.0 if self._job.recipe.is_unchanged_loop else self.update_s

    def _evaluation_s(self, discount: float) -> float:
        """Return by how much one evaluation delays the job."""
        job = self._job
        times_s = [worker.evaluation_s for worker in self._group.values()]
        if self.candidate.mode == "turns":
            epochs_s = [job.pause_batches * batch_s for batch_s in self._batch_times_s(discount)]
            delays_s = shares.delays_s(job, self._group, 1 / discount).values()
            return max(map(sum, zip(epochs_s, delays_s, strict=True))) - max(epochs_s)
        if self.candidate.mode == "slices" or not all(times_s):
            return max(times_s)
        divided_s = 1 / sum(1 / seconds for seconds in times_s)
        whole_s = sum(speed * seconds for speed, seconds in zip(self.speeds, times_s, strict=True)) / sum(self.speeds)
        return job.divided_evaluation * divided_s + (1 - job.divided_evaluation) * whole_s

    def _slowdown(self) -> float:
        """An untried group resembles the nearest measured one, whose further workers share the blame for a delay."""
        measured = self.situation.slowdowns
        count = len(self._group)
        if count == 1:
            return measured.get(1, 1.0)
        nearest = min(measured.keys() - {1}, key=lambda other: abs(other - count), default=1)
        slowdown = measured.get(nearest, 1.0)
        if count < nearest and slowdown > 1:
            return 1 + (slowdown - 1) * (count - 1) / (nearest - 1)
        return slowdown
