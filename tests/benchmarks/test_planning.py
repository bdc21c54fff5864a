"""The simulation of fleets, and the planner's targets on a few of its seeds."""

import json
import math
from dataclasses import replace

import pytest

from benchmarks.planning import network, runs, tables
from benchmarks.planning.__main__ import NOTES, RESULTS, main
from benchmarks.planning.scenarios import Machine, Scenario, draw
from benchmarks.planning.world import Orders, World

TIMES = {"batch_s": 1.0, "repeat_s": 1e-6, "sync_s": 0.0, "evaluation_s": 100.0, "fixed_share": 0.0}
JOB = replace(draw(0).job, front_end="loop", parameters=1e3, accumulation=1, epoch_steps=900, epochs=10, **TIMES)


@pytest.mark.parametrize(
    ("front_end", "orders", "seconds"),
    [
        ("loop", Orders({0: 1}, 8, own_weights=True), 10 * 1000),
        ("loop", Orders({0: 2, 1: 1}, 8), 10 * 800 - 100),
        ("loop", Orders({0: 2, 1: 1}, 8, discount=0.75), 10 * 1000 - 100),
        ("loop", Orders({0: 19, 1: 8}, 8, extra_lead=450), 10 * 2200 / 3),
        ("Trainer", Orders({0: 20, 1: 12}, 8), 10 * 2000 / 3),
        ("Lightning", Orders({0: 20, 1: 12}, 8), 700 + 9 * 2200 / 3),
    ],
)
def test_the_world_takes_the_time_of_the_arithmetic(front_end, orders, seconds):
    world = World(Scenario(0, replace(JOB, front_end=front_end), (Machine(1, 100), Machine(0.5, 100))), orders)
    while not world.has_ended:
        world.advance(math.inf)
    assert world.now == pytest.approx(seconds, rel=0.002)


def test_a_slow_link_leaves_the_rest_of_the_hosts_to_the_others():
    job = replace(JOB, parameters=400e6 * network.PAYLOAD_SHARE / network.BITS_PER_PARAMETER)
    scenario = Scenario(0, job, tuple(Machine(1, mbit) for mbit in (100, 20, 1000, 1000)))
    assert network.transfer_times(scenario, [1, 2, 3]) == pytest.approx({1: 20, 2: 10, 3: 10})


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 2, 3])
def test_the_planner_meets_its_targets(seed):
    assert not tables.misses(runs.compare(seed))


@pytest.mark.slow
def test_a_trace_ends_with_the_best_fixed_plan(capsys):
    main(["--trace", "2", "--neighbor", "link"])
    assert capsys.readouterr().out.splitlines()[-1].startswith("best fixed plan: ")


def test_the_docs_show_the_recorded_seeds():
    comparisons = [runs.Comparison(**one) for one in json.loads(RESULTS.read_text())]
    assert tables.summary(comparisons) in NOTES.read_text()
    assert tables.exceptions(comparisons) in NOTES.read_text()
