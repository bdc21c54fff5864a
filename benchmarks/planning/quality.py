"""Applies the product's stride rule and quality constraint to the true values. Nothing else is shared with it."""

from __future__ import annotations

from functools import lru_cache
from statistics import fmean

from anabranch.orchestrator.planning import drift, stride
from anabranch.orchestrator.planning.situation import GradientProfile, TrainingProfile
from benchmarks.planning.reports import recipe_of
from benchmarks.planning.scenarios import Job, Scenario
from benchmarks.planning.world import Orders, Pace


@lru_cache(maxsize=64)
def _facts(job: Job, done: float) -> TrainingProfile:
    is_protected = job.optimizer == "SGD with BatchNorm"
    headroom = job.rate_headroom(done * job.steps) if job.takes_long_strides else 0.0
    gradients = GradientProfile(
        job.noise, is_scale_invariant=is_protected, is_damped=is_protected and job.is_loop, rate_headroom=headroom
    )
    return TrainingProfile(recipe_of(job), job.steps, job.accumulation if job.is_loop else 1, gradients=gradients)


class Quality:
    """Judges one division of the work."""

    def __init__(self, scenario: Scenario, orders: Orders) -> None:
        job = scenario.job
        pace = Pace(scenario, orders)
        self._job = job
        self._inner_steps = max(1.0, min(orders.inner_steps, max(pace.merged_steps)), fmean(pace.merged_steps))
        self._has_larger_parts = sum(orders.amounts.values()) >= 1.5 * job.step_items
        if job.is_loop:
            self._weights = list(orders.amounts.values())
            self._oversize = drift.equal_workers(self._weights) / job.accumulation
        else:
            self._weights = list(pace.rates.values())
            self._oversize = pace.strides[max(pace.rates, key=pace.rates.get)] / orders.discount

    def discount(self, done: float) -> float:
        """Return the highest that is allowed once this share of the job is done."""
        facts = _facts(self._job, done)
        discount = stride.allowed_discount(facts, self._oversize, self._weights, self._inner_steps)
        if self._has_larger_parts and not self._job.takes_long_strides:
            discount = min(discount, stride.cautious_discount(facts, self._oversize))
        return max(discount, stride.least_discount(facts, "turns" if self._job.is_loop else "parts", self._oversize))

    def excess(self, discount: float) -> float:
        """Return how many times more often the workers would have to merge."""
        workers = drift.equal_workers(self._weights)
        facts = _facts(self._job, 0.0)
        if facts.is_fragile:
            gain = discount * len(self._weights)
            return drift.fragile_excess(workers, self._inner_steps, gain, facts.steps, self._job.noise)
        gain = max(1.0, discount * self._oversize)
        return drift.excess(workers, self._inner_steps, gain, facts.steps)
