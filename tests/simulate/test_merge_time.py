"""Scheduling and simulation when a merge takes time."""

import pytest

from anabranch.merge.average import MergeRules
from anabranch.simulate import plan
from anabranch.simulate.fleet import SimulatedMachine, play
from anabranch.simulate.merge_time import merge_seconds, typical_fragment
from anabranch.spec import RunSpec, parse_spec

PAIR = [SimulatedMachine("a", up_s=1.0), SimulatedMachine("b", up_s=1.5, joins_at=0.4)]


def spec(**rounds):
    return parse_spec({"workers": {"heartbeat_s": 1000.0}, "rounds": rounds})


def test_slow_merges_still_take_every_worker():
    counts = play(spec(inner_steps=8), PAIR, 200, merge_s=10).state.counts
    assert counts["all arrived"] >= 30
    assert "grace expired" not in counts


def test_the_sync_interval_adapts_at_the_second_merge():
    chosen = []
    play(spec(), PAIR, 100, merge_s=10, on_merged=lambda world: chosen.append(world.state.spec.rounds.inner_steps))
    assert chosen[0] == 8
    assert set(chosen[1:]) == {64}


@pytest.mark.slow
@pytest.mark.parametrize(("steps", "workers"), [(4, 1), (6, 1), (12, 1), (8, 3), (16, 3)])
def test_each_fragment_is_merged_once_in_h_steps(steps, workers):
    machines = [SimulatedMachine(f"w{index}", joins_at=index / workers) for index in range(workers)]
    ends = []
    play(spec(inner_steps=steps), machines, 60, on_merged=lambda world: ends.append(world.now))
    assert sum(end > 12 for end in ends) == pytest.approx(48 * 8 / steps, rel=0.05)


def test_more_open_rounds_do_not_add_merge_threads():
    ends = []
    play(spec(inner_steps=8, in_flight=8), PAIR, 100, merge_s=10, on_merged=lambda world: ends.append(world.now))
    assert len(ends) == 18


@pytest.mark.parametrize(("parameters", "rank"), [(1e5, None), (124e6, None), (7e9, None), (40e6, 16)])
def test_a_typical_fragment_has_its_share_of_the_parameters(parameters, rank):
    assert typical_fragment(parameters, 8, rank).size == pytest.approx(parameters / 8, rel=0.02)


def test_spectral_rules_cost_more_per_parameter_on_wider_matrices():
    def cost(parameters, rule, rank=None):
        return merge_seconds(typical_fragment(parameters, 8, rank), MergeRules(rule), 2) / parameters

    assert cost(1e9, "lift") > 1.5 * cost(1e8, "lift")
    assert cost(1e8, "lift") > 5 * max(cost(1e8, "radial"), cost(1e8, "lift", rank=16))


@pytest.mark.slow
def test_a_simulated_day_pays_for_the_merges_of_its_model(monkeypatch):
    monkeypatch.setattr(plan, "STEPS", 1)
    fleet = {"parameters": 124e6, "workers": [{"name": "gpu", "count": 2, "tokens_per_s": 32_768}]}
    assert plan.play_day(plan.Plan(**fleet), RunSpec())["final_inner_steps"] <= 16
    exact = RunSpec(merge={"matrix": "lift"})
    measured, free = (plan.play_day(plan.Plan(**fleet, **more), exact) for more in ({}, {"merge_s": 0}))
    assert (free["merge_s"], free["final_inner_steps"]) == (0, 8)
    assert 1 < measured["merge_s"] < 4
    assert measured["final_inner_steps"] >= 32
    assert measured["rounds_per_hour"] < free["rounds_per_hour"] / 3
