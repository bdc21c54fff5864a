"""Enumerates the candidate plans, and returns the fastest one that keeps the model's quality."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator
from dataclasses import replace

from anabranch.orchestrator.core.job.plan import USUAL_INNER_STEPS
from anabranch.orchestrator.planning import drift, shares
from anabranch.orchestrator.planning.cost import CandidatePlan, PlanCost, PlanForecast
from anabranch.orchestrator.planning.situation import MARGIN, NEGLIGIBLE, TOLERANCE, Situation

MIN_SYNC_PERIOD_S = 0.8  # of a short H. A worker's I/O thread takes time from training, which no heartbeat shows.
MIN_GAIN_OF_STRIDES = 1.04  # Small parts keep the script's steps, so larger ones must be so much faster.


def best_plan(situation: Situation, kept: Collection[int] = ()) -> PlanForecast | None:
    """Return None if nobody can train. The workers that are `kept` train in any case."""
    groups = dict.fromkeys(frozenset([*kept, *group]) for group in groups_of(situation))
    found = [forecast for group in groups for forecast in forecasts(situation, group)]
    if not situation.job.allows_spares:
        most = max((len(forecast.candidate.shares) for forecast in found), default=0)
        found = [forecast for forecast in found if len(forecast.candidate.shares) == most]
    return min(found, key=rank, default=None)


def rank(forecast: PlanForecast) -> tuple[float, float]:
    """Order plans by their quality, and those that keep it by their time."""
    preference = MIN_GAIN_OF_STRIDES if forecast.candidate.factor > 1 else 1.0
    return max(1.0, forecast.drift), preference * forecast.batch_s


def groups_of(situation: Situation) -> Iterator[list[int]]:
    """Yield the fastest few workers, among all and among those with better links. Earlier ones win a tie."""
    workers = {number: worker for number, worker in situation.workers.items() if worker.can_train}
    by_speed = sorted(workers, key=lambda number: workers[number].batch_s)
    links = {number: round(math.log2(1 + worker.link_s)) for number, worker in workers.items()}
    for limit in sorted(set(links.values())):
        eligible = [number for number in by_speed if links[number] <= limit]
        near_first = sorted(eligible, key=lambda number: workers[number].shares_host_link)
        count = 1
        while count < len(eligible):
            yield near_first[:count]
            yield eligible[:count]
            count = max(count + 1, int(TOLERANCE * count))
        yield eligible


def forecasts(situation: Situation, training: Collection[int]) -> Iterator[PlanForecast]:
    """Yield each way in which exactly these workers can train."""
    job = situation.job
    batch = job.recipe.batch
    group = {number: situation.workers[number] for number in sorted(training)}
    if job.against_local_steps and len(group) > 1:
        return
    if not job.recipe.is_unchanged_loop:
        yield from _of_parts(situation, group)
        return
    if sum(worker.least for worker in group.values()) <= batch:
        yield _with_best_rest(situation, CandidatePlan("slices", shares.slices(batch, group)))
    can_repeat = all(worker.repeat_s is not None for worker in group.values())
    # Only a worker that scales its rate can let one step stand for several.
    if len(group) > 1 and can_repeat and (job.recipe.averaged or len(group) <= job.accumulation):
        first = _with_best_rest(situation, CandidatePlan("turns", shares.turns(job, group, 1.0)))
        yield first
        if first.discount < 1:  # Further batches change the balance.
            turns = shares.turns(job, group, 1 / first.discount)
            yield with_best_interval(situation, replace(first.candidate, shares=turns))


def _of_parts(situation: Situation, group: shares.Group) -> Iterator[PlanForecast]:
    """Larger parts take longer, and so allow a smaller H. With long strides, they also waste less of a GPU."""
    job = situation.job
    may_grow = job.recipe.averaged and not (job.exact_epochs or job.fixed_inner_steps)
    has_long_strides = job.gradients.rate_headroom and job.gradients.is_settled
    factor = 1
    while True:
        parts = shares.parts(factor * job.recipe.batch, group)
        forecast = _with_best_rest(situation, CandidatePlan("parts", parts, factor))
        yield forecast
        is_needed = forecast.drift > 1  # Nothing else justifies fewer steps for a script without long strides.
        if factor == len(group) or not (may_grow and (is_needed or has_long_strides)):
            return
        factor = min(2 * factor, len(group))


def _with_best_rest(situation: Situation, candidate: CandidatePlan) -> PlanForecast:
    """A spare that rests frees the host's link, but needs a whole download before it can take over."""
    following = with_best_interval(situation, candidate)
    others = {number: worker for number, worker in situation.workers.items() if number not in candidate.shares}
    able = frozenset(number for number, worker in others.items() if worker.can_rest and worker.shares_host_link)
    if not able or not situation.job.allows_spares:
        return following
    resting = with_best_interval(situation, replace(candidate, resting=able))
    needed_gain = 1.0 if all(others[number].is_resting for number in able) else 1 + NEGLIGIBLE
    if following.drift > max(1.0, resting.drift) or following.batch_s > needed_gain * resting.batch_s:
        return resting
    return following


def with_best_interval(situation: Situation, candidate: CandidatePlan) -> PlanForecast:
    """Begin with the smallest H that the links allow, and raise it while merges cost more than they win back."""
    cost = PlanCost(situation, candidate)
    if situation.job.fixed_inner_steps:
        return cost.forecast(situation.job.fixed_inner_steps)
    best = cost.forecast(_least_interval(cost, max(cost.steps_s) / 2, cost.period_s))
    if best.drift > 1 or best.discount < 1:  # Rounds with less time to spare may allow a longer stride.
        rounding_s = min(cost.steps_s) / 2  # On average, rounding H up already adds this spare time.
        tight = cost.forecast(_least_interval(cost, 0.0, max(cost.exchange_s, MARGIN * cost.exchange_s - rounding_s)))
        best = min(best, tight, key=rank)
    while best.seconds["synchronization"] > NEGLIGIBLE * best.batch_s:
        steps = min(math.ceil(TOLERANCE**2 * best.inner_steps), _longest_interval(cost))
        if steps <= best.inner_steps:
            break
        longer = cost.forecast(steps)
        if longer.drift > 1 or longer.batch_s / longer.useful_share >= best.batch_s / best.useful_share:
            break
        best = longer
    return best


def _least_interval(cost: PlanCost, awaited_step_s: float, period_s: float) -> int:
    step_s = min(cost.steps_s)
    short = USUAL_INNER_STEPS
    if len(cost.steps_s) > 1:
        short = min(short, math.ceil(max(MIN_SYNC_PERIOD_S, awaited_step_s) / step_s))
    return max(cost.situation.job.min_inner_steps, short, math.ceil(period_s / step_s))


def _longest_interval(cost: PlanCost) -> int:
    """Only a long job saves time by rare merges. A worker's death then loses a negligible share of it."""
    job = cost.situation.job
    if len(cost.speeds) > 1 and job.may_be_fragile and not job.is_fragile:
        return USUAL_INNER_STEPS
    further_workers = max(1.0, drift.equal_workers(cost.speeds) - 1)
    steps = job.steps / max(1.0, cost.oversize)
    return max(USUAL_INNER_STEPS, int(NEGLIGIBLE * steps / further_workers))
