"""Finds the fastest fixed plan by trying many in the simulated world, with all true values known from the start.

A fixed plan keeps its workers, their shares and H. Its spares rest, and its stride is always the longest allowed.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace

from benchmarks.planning.quality import Quality
from benchmarks.planning.reports import GRAIN
from benchmarks.planning.scenarios import Scenario
from benchmarks.planning.world import Orders, Pace, World

MAX_SHARE_RATIO = 4  # between the strides of two workers
MAX_LEAD_SHARE = 0.05  # of the job
TRIAL_EPOCHS = 3
FINALISTS = 3  # So many plans run the whole job.
ROUNDING = 1.02  # The stride rule rounds its discount.


def best_fixed(scenario: Scenario) -> tuple[float, Orders]:
    """Return the job's time under that plan, and the plan."""
    plans = []
    for group in _groups(scenario):
        for orders in filter(None, (_with_best_interval(scenario, one) for one in _divisions(scenario, group))):
            plans.append(orders)
            if not scenario.job.takes_long_strides:  # Only drift justifies larger parts for such a script.
                break
    plans.sort(key=lambda orders: _seconds(scenario, orders, TRIAL_EPOCHS))
    timed = [(_seconds(scenario, orders, scenario.job.epochs), orders) for orders in plans[:FINALISTS]]
    return min(timed, key=lambda pair: pair[0])


def _groups(scenario: Scenario) -> list[tuple[int, ...]]:
    """List the fastest few machines with at least a certain link, each with and without the host's."""
    machines = scenario.machines
    others = sorted(range(1, len(machines)), key=lambda index: (-machines[index].speed, -machines[index].mbit))
    groups = {(0,)}
    for least_mbit in {min(one.mbit, machines[0].mbit) for one in machines}:
        eligible = [index for index in others if machines[index].mbit >= least_mbit]
        for count in range(1, len(eligible) + 1):
            groups.add((0, *eligible[:count]))
            if machines[0].speed < machines[eligible[count - 1]].speed:
                groups.add(tuple(eligible[:count]))
    return sorted(groups)


def _divisions(scenario: Scenario, group: tuple[int, ...]) -> Iterator[Orders]:
    job = scenario.job
    speeds = {index: scenario.machines[index].speed for index in group}
    total = sum(speeds.values())
    orders = Orders(speeds, 1, resting=frozenset(range(len(scenario.machines))) - set(group))
    if not job.is_loop:
        for factor in sorted({min(len(group), factor) for factor in (1, 2, 4, 8)}):
            grains = {index: round(factor * job.step_items * one / total / GRAIN) for index, one in speeds.items()}
            parts = {index: min(job.step_items, GRAIN * max(1, count)) for index, count in grains.items()}
            yield replace(orders, amounts=parts)
        return
    lead = min(job.epoch_steps / 2, MAX_LEAD_SHARE * job.steps)
    # An evaluation is the same work for every worker, so it takes as many batches from each.
    evaluation = job.evaluation_s / (job.epoch_steps * job.step_s)
    for counted in (0.0, evaluation / 2, evaluation) if len(set(speeds.values())) > 1 else (0.0,):
        shares = {index: (1 + len(group) * counted) * speed / total - counted for index, speed in speeds.items()}
        least = min(max(shares.values()), 1 / job.accumulation) / MAX_SHARE_RATIO
        amounts = {index: max(least, share) for index, share in shares.items()}
        yield replace(orders, amounts=amounts, extra_lead=lead, own_weights=len(group) == 1)


def _with_best_interval(scenario: Scenario, orders: Orders) -> Orders | None:
    """Begin with the H that the links allow. Return None if even that does not keep the quality."""
    best = None
    best_rate = 0.0
    steps = max(1, int(max(Pace(scenario, orders).merged_steps)))
    while steps <= scenario.job.epoch_steps:
        tried = replace(orders, inner_steps=steps)
        quality = Quality(scenario, tried)
        tried = replace(tried, discount=quality.discount(1 / 3))
        rate = Pace(scenario, tried).rate
        if quality.excess(tried.discount) > ROUNDING or rate < 1.001 * best_rate:
            break
        best = tried
        best_rate = rate
        steps *= 2
    return best


def _seconds(scenario: Scenario, orders: Orders, epochs: int) -> float:
    quality = Quality(scenario, orders)
    world = World(replace(scenario, job=replace(scenario.job, epochs=epochs)), orders)
    while not world.has_ended:
        discount = quality.discount((world.ended_pauses + 0.5) / epochs)
        if discount != world.orders.discount:
            world.obey(replace(orders, discount=discount))
        world.advance(math.inf)
    return world.now
