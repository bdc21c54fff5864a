"""`rounds.inner_steps = "auto"`: H goes with the networks, one step at a time, and says why."""

import pytest

from anabranch.errors import SpecError
from anabranch.orchestrator.core import instructions as do
from anabranch.orchestrator.core.rounds import grace, inner_steps
from anabranch.orchestrator.core.rounds.inner_steps import H_CHECKS_TO_LOWER, H_SETTLING_PERIODS
from anabranch.queue.protocol.messages import Call, Command, Setting
from anabranch.spec import parse_spec
from tests.support.core.bench import Bench, cycle, make_spec, one, only, told


def fleet(*transfers_s, **rounds):
    """Everybody makes a step in 0.125 s."""
    bench = Bench(make_spec(**{"inner_steps": "auto", **rounds}))
    for number, transfer_s in enumerate(transfers_s):
        bench.worker(f"w{number}").extra["transfer_s"] = transfer_s
    return bench


def chosen(bench, changes=12):
    """H after there was time for so many changes."""
    for _ in range(changes * (H_SETTLING_PERIODS + 1)):
        cycle(bench)
    return bench.state.spec.rounds.inner_steps


def test_fast_networks_get_frequent_versions():
    bench = fleet(0.01, 0.01, 0.01)
    assert chosen(bench, 2) == 8
    assert not told(Setting, bench.log)


def test_where_all_are_on_slow_networks_versions_live_longer_and_the_event_log_says_why():
    bench = fleet(1.5, 1.5, 1.5)
    assert chosen(bench) == 16
    changes = [tell for tell in only(do.Send, bench.log) if isinstance(tell.message, Setting)]
    assert "instead of 8: a round takes 1.5 s, and was due every 0.5" in changes[0].reason
    steps = [tell.message.value for tell in changes]
    assert steps == sorted(steps), "it does not swing"


def test_rounds_that_take_a_little_more_now_and_then_make_no_swing(monkeypatch):
    """At H = 12 they are as quick as H = 8 would just need."""
    monkeypatch.setattr(grace, "SMOOTHING", 0.0)  # averages are what is said here
    bench = fleet(0.01, 0.01, 0.01)
    for _ in range(12 * H_SETTLING_PERIODS):
        takes_s = 0.9 if bench.state.spec.rounds.inner_steps == 8 else 0.72
        bench.state.averages.quorum_s, bench.state.averages.sync_s = takes_s, 0.0
        cycle(bench)
    assert [tell.value for tell in told(Setting, bench.log)] == [12]


def test_fewer_steps_have_to_look_better_for_a_while_each_time(monkeypatch):
    monkeypatch.setattr(grace, "SMOOTHING", 0.0)  # averages are what is said here
    bench, changes = fleet(0.01, 0.01, 0.01, inner_steps=16), {}
    while bench.state.merges < H_SETTLING_PERIODS * len(bench.state.fragments):
        cycle(bench)
    began = bench.state.adapted_at = bench.state.merges
    bench.command("set", "rounds.inner_steps", "auto")
    for _ in range(10 * H_SETTLING_PERIODS):
        takes_s = 0.6 if bench.state.spec.rounds.inner_steps == 16 else 0.1
        bench.state.averages.quorum_s, bench.state.averages.sync_s = takes_s, 0.0
        cycle(bench)
        changes.setdefault(bench.state.spec.rounds.inner_steps, bench.state.merges - began)
    versions = H_CHECKS_TO_LOWER * H_SETTLING_PERIODS * len(bench.state.fragments)
    assert list(changes) == [16, 12, 8]
    assert (changes[12], changes[8]) == (versions, 2 * versions)


@pytest.mark.parametrize(("first", "rises"), [(10, True), (70, False)])
def test_the_first_rounds_do_not_raise_h_if_one_fragment_is_far_larger(first, rises):
    bench = Bench(make_spec(inner_steps="auto", fragments=8), sizes=[first, *[10] * 7])
    for name in "ab":
        bench.worker(name)
    bench.elapse(0.5)
    bench.steps(a=4, b=4)
    state = bench.state
    state.counts["all arrived"] = 2
    state.averages.step_s, state.averages.quorum_s, state.averages.sync_s = 0.125, 4.0, 0.0
    list(inner_steps.adapt(state, bench.now))
    assert (state.spec.rounds.inner_steps > 8) is rises


def test_one_slow_machine_among_many_changes_nothing():
    assert chosen(fleet(*[0.01] * 9, 1.5), 2) == 8


@pytest.mark.slow
def test_once_the_slow_ones_have_left_it_goes_back():
    bench = fleet(*[1.5] * 4, 0.01)
    # `cycle` reports steps in bursts. The limit on speed would put off some of them, and their rounds with them.
    bench.command("set", "limits.speed_factor", None)
    assert chosen(bench) > 12
    for name in ("w0", "w1", "w2", "w3"):
        bench.puppets[name].silent = True
    assert chosen(bench) == 8
    changes = [tell for tell in only(do.Send, bench.log) if isinstance(tell.message, Setting)]
    assert "links are fast enough" in changes[-1].reason


def test_a_number_stays_a_number():
    bench = fleet(1.5, 1.5, inner_steps=8)
    assert chosen(bench, 2) == 8
    bench.say("", Command(id="1d" * 4, action="set", key="rounds.inner_steps", value="auto"))
    assert chosen(bench, 2) > 8
    bench.say("", Command(id="2d" * 4, action="set", key="rounds.inner_steps", value=10))
    assert chosen(bench, 2) == 10


def test_a_model_of_few_tensors_gets_no_h_that_its_definition_refuses():
    """Whoever joins reads the definition anew."""
    bench = fleet(0.01, 0.01, 0.01, fragments=24, in_flight=1, inner_steps=24, adaptive=True)
    assert chosen(bench) == 24
    assert parse_spec(bench.state.spec.model_dump(mode="json")) == bench.state.spec


def test_a_merge_that_hung_once_changes_neither_h_nor_how_long_others_are_waited_for():
    bench = fleet(0.01, 0.01, 0.01)
    bench.state.averages.sync_s = 0.05
    [call] = told(Call, bench.steps(w0=4, w1=4, w2=4))
    order = one(do.Merge, [i for name in bench.puppets for i in bench.contribute(name, call.fragment)])
    bench.elapse(60.0)
    bench.merge(order)
    assert bench.state.averages.grace_s(bench.state.pacing) > 0
    assert chosen(bench, 2) == 8
    assert not told(Setting, bench.log)


def test_it_is_said_in_run_toml():
    rounds = parse_spec({"rounds": {"inner_steps": "auto"}}).rounds
    assert (rounds.inner_steps, rounds.adaptive) == (8, True)
    assert parse_spec({"rounds": {"inner_steps": 24}}).rounds.adaptive is False
    with pytest.raises(SpecError, match="later_inner_steps"):
        parse_spec({"rounds": {"inner_steps": "auto", "later_inner_steps": 32}})


def test_late_work_helps_less_the_more_versions_came_meanwhile():
    values = [inner_steps._stale_value(periods) for periods in (0.0, 0.075, 0.5, 1.0, 16.0, 99.0)]
    assert values == pytest.approx([1.0, 0.845, 0.23, 0.125, 0.002, 0.002])
