"""A fleet shares one job: who trains what, in which steps, and how much sooner it ends."""

from collections import Counter
from itertools import pairwise

import numpy as np
import pytest

from anabranch.orchestrator.core import stored_state
from anabranch.orchestrator.core.job import division, progress
from anabranch.orchestrator.core.state import Member
from anabranch.orchestrator.core.status.view import view
from anabranch.queue.protocol.messages import Capacity, JobRecipe, JobStatus
from anabranch.workers.member.steps.chooser import StepChooser
from anabranch.workers.member.steps.data_ranges import Items
from anabranch.workers.member.steps.step_sizes import StepSizes
from tests.support.core.job_fleet import Fleet


def usual_size(fleet, name):
    return Counter(size for size, _ in fleet.scripts[name].steps).most_common(1)[0][0]


def test_one_worker_makes_exactly_the_steps_of_the_recipe():
    fleet = Fleet(steps=40)
    fleet.join("a")
    fleet.finish()
    assert [size for size, _ in fleet.scripts["a"].steps] == [8] * 40
    assert [done for _, done in fleet.scripts["a"].steps] == pytest.approx([step / 40 for step in range(40)])
    assert fleet.world.sharing["a"].trained == list(range(320))


@pytest.mark.slow
def test_unequal_workers_divide_the_batch_by_speed_and_train_each_position_once():
    fleet = Fleet(steps=120, batch=16)
    for name, speed in {"a": 1, "b": 0.5, "c": 0.25, "d": 0.25}.items():
        fleet.join(name, speed)
    assert fleet.finish() > 0.9 * 2
    assert fleet.trained == list(range(120 * 16))
    assert [usual_size(fleet, name) for name in "abcd"] == [8, 4, 2, 2]


@pytest.mark.slow
def test_every_worker_follows_the_progress_of_the_whole_job():
    fleet, seen = Fleet(steps=100), []
    fleet.join("a")
    fleet.world.engine.elapse(40)
    fleet.join("late")
    while len(fleet.trained) < 780:
        fleet.world.engine.elapse(1)
        seen += [(script.steps[-1][1], len(fleet.trained) / 800) for script in fleet.scripts.values() if script.steps]
    assert fleet.scripts["late"].steps[0][1] == pytest.approx(0.4, abs=0.02)
    assert max(abs(own - true) for own, true in seen) < 0.035
    assert all(a[1] <= b[1] for script in fleet.scripts.values() for a, b in pairwise(script.steps))


@pytest.mark.slow
def test_the_unmerged_share_of_a_dead_worker_is_redone_and_the_batch_grows_back():
    fleet = Fleet(steps=100)
    fleet.join("a")
    dying = fleet.join("b")
    fleet.world.engine.elapse(20)
    dying.over = True
    fleet.finish()
    repeated = {position for position, times in Counter(fleet.trained).items() if times > 1}
    assert set(fleet.trained) == set(range(800))
    assert repeated
    assert repeated <= set(fleet.world.sharing["b"].trained[-16 * 4 :]), "only its last two sync periods"
    assert fleet.scripts["a"].steps[-3][0] == 8


@pytest.mark.slow
@pytest.mark.parametrize(("exact", "passes", "sooner"), [(False, 2, 2), (True, 1, 4)])
def test_an_indivisible_batch_is_discounted_unless_epochs_are_exact(exact, passes, sooner):
    fleet = Fleet(steps=120, job={"exact_epochs": exact})
    for name in "abcd":
        fleet.join(name, least=8, grain=8)
    assert fleet.finish() == pytest.approx(sooner, rel=0.08)
    assert len(fleet.trained) == len(set(fleet.trained)) == pytest.approx(passes * 960, rel=0 if exact else 0.04)
    assert any("four times as many machines" in reason for reason in fleet.events("job")) != exact


def test_a_joiner_that_is_still_in_its_first_step_discounts_no_work():
    fleet = Fleet()
    fleet.join("a", least=8, grain=8)
    fleet.world.engine.elapse(10)
    fleet.join("b", 0.05, least=8, grain=8)
    fleet.world.engine.elapse(10)
    assert (len(fleet.world.state.job.batches), fleet.world.state.job.discount) == (2, 1)


@pytest.mark.slow
def test_a_micro_batch_is_not_divided_where_that_saves_no_time():
    fleet = Fleet(steps=200, batch=32)
    for name in "abcd":
        fleet.join(name, fixed=1.0)
    assert fleet.finish() > 1.75
    assert usual_size(fleet, "a") == 32


@pytest.mark.slow
def test_progress_survives_a_new_leader_that_has_older_heartbeats():
    fleet = Fleet(steps=100)
    fleet.join("a")
    fleet.join("b")
    engine = fleet.world.engine
    for _ in range(3):
        engine.elapse(11.3)
        state = engine.state
        copy = stored_state.restore(
            stored_state.core_record(state, engine.now),
            [stored_state.member_record(member, engine.now) for member in state.members.values()],
            {number: member.account for number, member in state.members.items()},
            spec=state.spec,
            nonce="next",
            broadcast=engine.broadcast,
            now=engine.now,
        )
        for member in copy.members.values():
            for lease in member.leases.values():
                lease.delivered = lease.settled
        assert copy.job.recipe == fleet.recipe
        state.job, state.data = copy.job, copy.data
        for number, member in copy.members.items():
            state.members[number].leases = member.leases
    fleet.finish()
    assert fleet.trained == list(range(800))


def test_a_job_begins_at_the_step_of_a_resumed_script():
    fleet = Fleet(steps=50, start=30)
    fleet.join("a")
    fleet.finish()
    assert fleet.trained == list(range(240, 400))
    assert fleet.scripts["a"].steps[0][1] == pytest.approx(0.6)


def test_a_worker_that_hangs_but_sends_heartbeats_does_not_hold_up_the_end():
    fleet = Fleet(steps=60)
    fleet.join("a")
    fleet.join("hangs")
    fleet.world.engine.elapse(10)
    fleet.world.sharing["hangs"].seconds = lambda items: 1e9
    fleet.finish()
    assert set(fleet.trained) == set(range(480))


@pytest.mark.slow
def test_last_steps_that_miss_the_quorum_are_given_up_and_reported():
    fleet = Fleet(steps=41, rounds={"quorum": 2})
    fleet.join("a", least=8, grain=8)
    fleet.join("b", 0.3, least=8, grain=8)
    fleet.finish()
    assert "whose updates could not be merged" in fleet.events("job")[-1]


@pytest.mark.slow
def test_a_job_does_not_end_unmerged_while_the_quorum_is_missing():
    fleet = Fleet(steps=10, rounds={"quorum": 2})
    fleet.join("a")
    fleet.world.engine.elapse(100)
    assert (len(fleet.trained), fleet.world.state.job.stage) == (80, "training")


def test_the_run_stops_once_its_workers_have_left_and_serves_the_model_when_restarted():
    fleet = Fleet(steps=10)
    worker = fleet.join("a")
    fleet.finish()
    engine = fleet.world.engine
    engine.elapse(5)
    assert view(engine.state, engine.now)["phase"] == "the job is finished"
    fleet.world.leave(worker)
    engine.elapse(2)
    assert engine.state.stopped
    engine.start()
    engine.elapse(5)
    assert not engine.state.stopped


@pytest.mark.slow
def test_the_status_estimates_the_speedup():
    fleet = Fleet(steps=200)
    for name, speed in {"a": 1, "b": 0.5, "c": 0.5}.items():
        fleet.join(name, speed)
    fleet.world.engine.elapse(50)
    shown = view(fleet.world.state, fleet.world.now)
    assert shown["progress"] == pytest.approx(0.5, abs=0.03)
    assert shown["job"]["speedup"] == pytest.approx(2, rel=0.05)
    assert shown["job"]["batches"] == {"a": 4, "b": 2, "c": 2}


def test_noisy_speeds_do_not_change_the_parts():
    def workers(*speeds):
        return {n: Capacity(least=1, most=8, grain=1, items_per_s=speed) for n, speed in enumerate(speeds)}

    assert division.divide(8, workers(4.6, 3.4), {0: 4, 1: 4}) == {0: 4, 1: 4}
    assert division.divide(8, workers(5.0, 3.0), {0: 4, 1: 4}) == {0: 5, 1: 3}


def test_extreme_reports_leave_the_job_finite():
    fleet = Fleet()
    fleet.join("a")
    fleet.join("odd")
    fleet.world.engine.elapse(2)
    state = fleet.world.state
    state.members[1].capacity = Capacity(least=2**31, most=2**31, grain=2**31, items_per_s=1e15, alone_per_s=5e-324)
    state.members[2].capacity = Capacity(least=1, most=1, grain=1, items_per_s=5e-324)
    *_, told = progress.announce(state, state.job)
    assert max(told.message.gains) < 1e30
    assert view(state, 2)["job"]["discount"] == division.MIN_DISCOUNT
    with pytest.raises(ValueError, match="a start within the job"):
        JobRecipe(steps=1, batch=1, start=2**53)


@pytest.mark.slow
def test_an_evaluation_that_hangs_holds_up_the_end_only_in_old_journals(monkeypatch):
    fleet = Fleet(steps=60)
    fleet.join("a")
    fleet.join("hangs")
    fleet.world.engine.elapse(10)
    fleet.world.sharing["hangs"].seconds = lambda items: 1e9
    monkeypatch.setattr(Member, "evaluating", property(lambda member: member.name == "hangs"))
    fleet.world.engine.elapse(150)
    assert set(fleet.trained) == set(range(480))


@pytest.mark.parametrize(("steps", "reached"), [(100, 1.4), (409_600, 36)])
def test_a_slow_worker_counts_the_others_work_only_as_far_as_the_run_may_have_left_it_unannounced(steps, reached):
    status = JobStatus(recipe=JobRecipe(steps=steps, batch=8), done=0.0, incarnations=[1], batches=[1], gains=[96.0])
    share = StepChooser(None, StepSizes(1, 8, 1, 8), lambda: status, lambda: 1)
    for _ in range(3):
        share.end(Items(0, np.arange(1)), None)
    assert share.done / 8 == pytest.approx(reached, abs=0.01)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("noise", "sooner", "is_said"), [(0.05, 1.04, True), (1, 1.6, False), (10, 2, False), (100, 3.5, False)]
)
def test_whole_batches_count_by_the_noise_that_they_remove(noise, sooner, is_said):
    """With as much noise as signal, four batches are worth 2 / 1.25 steps."""
    fleet = Fleet(100, 8)
    for name in "abcd":
        fleet.join(name, least=8, grain=8)
        fleet.scripts[name].chooser.sizes.noise = 8 * noise
    assert fleet.finish() == pytest.approx(sooner, rel=0.06)
    assert sum("hardly help" in said for said in fleet.events("job")) == is_said
