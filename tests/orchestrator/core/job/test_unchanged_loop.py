"""The host divides an unchanged loop's batch by speed, and decides whom the workers wait for."""

import pytest

from anabranch.orchestrator.core import stored_state
from anabranch.orchestrator.core.rounds import job_share
from anabranch.orchestrator.core.status.view import view
from anabranch.queue.protocol.messages import (
    JobRecipe,
    JobReport,
    Leases,
)
from tests.support.core.bench import told
from tests.support.core.loop_job import BATCH, LoopJob


def test_slices_follow_the_speeds_but_not_their_noise():
    job = LoopJob("a", "b")
    assert job.slices == {"a": 32, "b": 32}
    job.speeds = {"a": 420.0, "b": 400.0}
    job.run(5, "a", "b")
    assert job.slices == {"a": 32, "b": 32}
    job.speeds["b"] = 210.0
    job.run(1, "a", "b")
    assert job.slices == {"a": 44, "b": 20}


def test_a_worker_that_is_too_slow_for_the_smallest_slice_becomes_a_spare_unless_the_user_objects():
    job = LoopJob("a", "b", least=16)
    job.speeds = {"a": 400.0, "b": 20.0}
    job.run(5, "a", "b")
    assert job.slices == {"a": 64}
    job.bench.command("set", "job.spares", False)
    job.run(1, "a", "b")
    assert job.slices == {"a": 48, "b": 16}


def test_workers_beyond_the_smallest_slices_are_spares_and_take_over_from_a_dead_one():
    job = LoopJob("a", "b", "c", least=32)
    assert job.slices == {"a": 32, "b": 32}
    job.bench.puppets["a"].silent = True
    job.run(4, "b", "c")
    assert job.slices == {"b": 32, "c": 32}
    assert job.lead == "b"


@pytest.mark.parametrize(("evaluating", "patience_s"), [(False, 3), (True, 60)])
def test_a_hung_worker_loses_its_slice_and_its_say_and_returns_when_it_has_caught_up(evaluating, patience_s):
    job = LoopJob("a", "b")
    job.run(1, "a", "b")
    job.report("a", evaluating=evaluating)
    job.run(patience_s - 0.5, "b")
    assert job.slices == {"a": 32, "b": 32}
    job.run(1.5, "b")
    assert job.slices == {"b": 64}
    job.report("a", evaluating=False)
    job.run(2, "a", "b")
    assert job.slices == {"b": 64}
    job.missed["a"] = job.positions["b"] - job.positions["a"]
    job.positions["a"] = job.positions["b"]
    job.run(1, "a", "b")
    assert job.slices == {"a": 32, "b": 32}
    assert job.lead == "b"


@pytest.mark.slow
def test_nobody_hangs_in_an_evaluation_that_all_workers_make():
    job = LoopJob("a", "b")
    job.run(1, "a", "b")
    job.report("a", evaluating=True)
    job.report("b", evaluating=True)
    job.run(100)
    job.report("b", evaluating=False)
    job.run(150, "b")
    assert job.slices == {"a": 32, "b": 32}


@pytest.mark.parametrize(("evaluating", "patience_s"), [(False, 3), (True, 10)])
def test_a_worker_that_hangs_where_the_other_waits_loses_its_slice_too(evaluating, patience_s):
    job = LoopJob("a", "b")
    job.run(1, "a", "b")
    job.report("b", evaluating=evaluating)
    job.report("a", idle=True)
    job.run(patience_s - 0.5)
    assert job.slices == {"a": 32, "b": 32}
    job.run(1.5)
    job.report("a", idle=False, evaluating=True)
    job.run(2)
    assert job.slices == {"a": 64}


def test_a_position_is_merged_once_every_worker_has_passed_it_or_holds_no_work_there():
    job = LoopJob("a", "b")
    job.run(1, "a", "b")
    job.bench.puppets["a"].held = [0, 0]
    job.report("b", idle=True)
    job.report("a", idle=True)
    job.run(0.5)
    assert job.announced.merged == 9
    job.bench.puppets["b"].held = [0, 0]
    job.report("b")
    assert job.announced.merged == 10


@pytest.mark.parametrize(
    "rounds",
    [
        [{"a": 4, "b": 4}, {"a": 4, "b": 4}],
        [{"a": 4}, {"a": 4, "b": 8}],
        [{"a": 8}, {"b": 8}],
        [{"a": 8, "b": 2}, {"b": 6}],
    ],
)
def test_eight_steps_count_as_eight_in_whichever_rounds_they_arrive(rounds):
    job = LoopJob("a", "b")
    job.speeds = {"a": 300.0, "b": 100.0}
    job.run(1, "a", "b")
    assert job.slices == {"a": 48, "b": 16}
    job.settle()
    assert sum(job.merge(**steps) for steps in rounds) == pytest.approx(8)


def test_the_steps_that_a_worker_has_made_alone_are_not_halved_when_another_joins():
    job = LoopJob("a")
    job.settle()
    job.join("b")
    assert job.merge(a=8, b=1) > 7


def test_the_workers_take_turns_at_once_when_they_refuse_slices():
    job = LoopJob("a", "b", accumulation=1)
    job.run(1, "a", "b")
    assert job.slices == {"a": 32, "b": 32}
    job.least = BATCH
    job.run(1, "a", "b")
    assert job.turns == {"a": 1, "b": 1}


def test_the_others_make_up_for_a_worker_that_is_quarantined_or_in_push_mode():
    job = LoopJob("a", "b", "c", "d")
    members = {member.name: member for member in job.bench.state.members.values()}
    job.settle()
    parts = [(job.bench.offer("a"), 1.0)]
    assert job_share.of_round(job.bench.state, job.bench.state.fragments[0], parts) == 1 / 4
    members["c"].standing.aside = True
    members["d"].distant = True
    assert job_share.of_round(job.bench.state, job.bench.state.fragments[0], parts) == 1 / 2


def test_the_late_update_of_a_worker_whose_slice_was_taken_over_hardly_counts():
    job = LoopJob("a", "b")
    job.run(5, "a")
    assert job.slices == {"a": 64}
    job.settle()
    assert job.merge(b=4) == 4 / 64


def test_the_job_keeps_its_position_without_workers_and_under_a_new_leader():
    job = LoopJob("a")
    job.run(5, "a")
    job.bench.puppets["a"].silent = True
    job.run(5)
    state = job.bench.state
    record = stored_state.core_record(state, job.bench.now)
    state.job = stored_state.restore(record, [], {}, spec=state.spec, nonce="next", broadcast=0, now=0.0).job
    job.join("b")
    job.run(3, "b")
    assert job.slices == {}
    job.run(2, "b")
    assert job.slices == {"b": 64}


def test_the_job_ends_on_request_and_leases_nothing():
    job = LoopJob("a")
    job.run(2, "a")
    assert not any(answer.leases for answer in told(Leases, job.bench.log))
    assert view(job.bench.state, job.bench.now)["job"]["step"] == 20
    job.bench.say("a", JobReport(incarnation=job.bench.puppets["a"].incarnation, what="stop"))
    job.run(1)
    assert job.bench.state.job.stage == "trained"


def test_a_script_that_skips_steps_cannot_join():
    job = LoopJob("a")
    [answer] = told(Leases, job.join("b", JobRecipe(steps=100, batch=BATCH)))
    assert "unchanged loop" in answer.refused
    assert job.slices == {"a": 64}


def test_refused_turns_end_at_once_and_only_a_much_faster_spare_takes_over():
    job = LoopJob("a", "b", least=BATCH, accumulation=1)
    job.speeds = {"a": 100.0, "b": 100.0}
    job.run(2, "a", "b")
    assert job.turns == {"a": 1, "b": 1}
    job.accumulation = 0
    job.run(1.5, "a", "b")
    assert job.slices == {"a": BATCH}
    for speed, trainer in [(120.0, "a"), (250.0, "b")]:
        job.speeds["b"] = speed
        job.run(15, "a", "b")
        assert job.slices == {trainer: BATCH}
