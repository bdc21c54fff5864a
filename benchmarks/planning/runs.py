"""Takes a scenario to its end under the real planner, and compares that with its neighbors."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from benchmarks.planning.fixed_plans import best_fixed
from benchmarks.planning.host import Host
from benchmarks.planning.quality import Quality
from benchmarks.planning.scenarios import Scenario, draw
from benchmarks.planning.world import Orders, World

FIRST_SWEEP_S = 2.0  # after a change of the workers. The time between two sweeps then grows,
LEAST_SWEEPS = 30  # until the job's training has so many. Each pause is followed by another.
EARNING_STEPS = 6  # of the slowest worker, between two sweeps while the stride grows


class Run(NamedTuple):
    speedup: float
    reported: float  # as the host shows it at the end
    drift: float  # the mean over the job's steps of `Quality.excess`


class Comparison(NamedTuple):
    """The speed-ups of one seed, all relative to the script alone on its fastest machine."""

    seed: int
    planned: float
    reported: float
    one_worker_fewer: float
    faster_link: float
    best_fixed: float
    drift: float


def run(scenario: Scenario, watch: Callable[[World, Host], None] = lambda *_: None) -> Run:
    world = World(scenario, Orders({0: 1}, 1))
    host = Host(world)
    steps = scenario.job.steps
    changed_at = 0.0
    drift = 0.0
    while not world.has_ended:
        orders = host.sweep()
        if (orders.amounts.keys(), orders.resting) != (world.orders.amounts.keys(), world.orders.resting):
            changed_at = world.now
        world.obey(orders)
        watch(world, host)
        position = world.position
        pauses = world.ended_pauses
        most_steps = steps / LEAST_SWEEPS
        if host.is_earning_stride:
            most_steps = EARNING_STEPS * max(world.pace.strides.values())
        world.advance(min(max(FIRST_SWEEP_S, (world.now - changed_at) / 2), most_steps / world.pace.rate))
        if world.ended_pauses > pauses:
            world.advance(FIRST_SWEEP_S)
        drift += Quality(scenario, orders).excess(orders.discount) * (world.position - position) / steps
    host.sweep()
    return Run(scenario.alone_s / world.now, host.speedup, drift)


def compare(seed: int) -> Comparison:
    scenario = draw(seed)
    smaller = scenario.without_last_worker()
    planned = run(scenario)
    return Comparison(
        seed=seed,
        planned=round(planned.speedup, 3),
        reported=round(planned.reported, 3),
        one_worker_fewer=round(run(smaller).speedup * scenario.alone_s / smaller.alone_s, 3),
        faster_link=round(run(scenario.with_faster_link()).speedup, 3),
        best_fixed=round(scenario.alone_s / best_fixed(scenario)[0], 3),
        drift=round(planned.drift, 2),
    )
