"""A job in lockstep commits every step with each of its items once, whatever happens to its workers and its host."""

import random

import pytest

from anabranch.orchestrator.core import events as ev
from anabranch.orchestrator.core import instructions as do
from anabranch.orchestrator.core.lockstep import replicas
from anabranch.orchestrator.core.status.view import view
from anabranch.queue.protocol import messages as msg
from tests.support.core.bench import notes, only, told, told_one
from tests.support.core.lockstep_fleet import LockstepFleet


def fleet_of(*names, **options):
    fleet = LockstepFleet(**options)
    for name in names:
        fleet.add(name)
    return fleet


def said(fleet, text):
    return [note.reason for note in notes("job", fleet.log) if text in note.reason]


def test_parts_follow_the_speeds_and_no_round_opens():
    fleet = LockstepFleet()
    for name, speed in {"a": 1.0, "b": 0.6, "c": 0.3}.items():
        fleet.add(name, item_s=0.05 / speed)
    fleet.reach(5)
    assert fleet.deal.parts == [5, 2, 1]
    assert fleet.deal.previous.loss == 8
    fleet.finish()
    assert not told(msg.Call, fleet.log)
    assert fleet.state.tokens == 40 * 8


def test_the_second_long_step_follows_the_speeds_before_any_worker_has_reported_one():
    fleet = LockstepFleet()
    fleet.reports_speeds = False
    for name, speed in {"a": 1.0, "b": 0.55, "c": 0.3}.items():
        fleet.add(name, item_s=1.75 / speed)
    fleet.reach(1)
    assert fleet.deal.parts == [5, 2, 1]


def test_a_worker_that_has_compiled_in_its_first_step_gets_its_part_back():
    fleet = LockstepFleet()
    fleet.reports_speeds = False
    fleet.add("a", item_s=2.0)
    compiling = fleet.add("b", item_s=7.0)
    fleet.reach(1)
    compiling.item_s = 2.0
    fleet.reach(3)
    assert fleet.deal.parts == [4, 4]


def test_the_status_has_each_workers_tokens():
    fleet = LockstepFleet()
    for name, speed in {"a": 1.0, "b": 0.3}.items():
        fleet.add(name, item_s=0.05 / speed)
    fleet.reach(20)
    shown = view(fleet.state, fleet.now)
    fast, slow = (member["summed"] for member in shown["members"])
    assert fast + slow == shown["trained"]
    assert fast > 2 * slow > 0


def test_the_status_counts_the_replicas_as_current_and_as_participating():
    fleet = fleet_of("a", "b", steps=400)
    fleet.until(lambda: fleet.deal.snapshot.step)
    shown = view(fleet.state, fleet.now)
    assert shown["job"]["lockstep"]
    assert shown["participating"] == 2
    assert [member["behind"] for member in shown["members"]] == [0, 0]


def test_fragments_that_a_replica_retracts_enter_no_step_and_nobody_is_dropped():
    fleet = fleet_of("a", "b")
    fleet.workers["b"].retracts_at = 10
    fleet.finish()
    assert sum(deal.step == 10 for deal in told(msg.Deal, fleet.log)) == 2
    assert not said(fleet, "go on without it")


def test_a_single_replica_sends_no_gradient():
    fleet = fleet_of("a")
    fleet.finish()
    assert not only(do.SumGradients, fleet.log)


@pytest.mark.parametrize("name", ["a", "b"])
def test_the_step_of_a_dead_worker_is_dealt_again_within_seconds(name):
    fleet = fleet_of("a", "b", "c")
    fleet.reach(10)
    fleet.silence(name)
    died_at = fleet.now
    fleet.reach(12)
    assert fleet.now - died_at < 5
    assert fleet.deal.parts == [4, 4]
    fleet.finish()


def test_a_worker_that_hangs_is_dropped_after_the_grace_window_and_returns():
    fleet = fleet_of("a", "b", steps=200)
    fleet.reach(10)
    fleet.workers["b"].busy_until = fleet.now + 15
    hung_at = fleet.now
    fleet.reach(13)
    assert replicas.MIN_GRACE_S < fleet.now - hung_at < replicas.MIN_GRACE_S + 3
    assert said(fleet, "b has not answered for 10 s")
    fleet.until(lambda: len(fleet.deal.replicas) == 2)
    fleet.finish()


def test_a_worker_that_is_always_late_costs_ever_less():
    fleet = fleet_of("a", "late", steps=1000)
    fleet.workers["late"].item_s = 4.0
    fleet.finish()
    assert len(said(fleet, "late has not answered")) <= 7


def test_a_joiner_loads_a_snapshot_of_the_present_step():
    fleet = fleet_of("a")
    fleet.reach(10)
    late = fleet.add("late")
    fleet.finish()
    assert late.loads == 1
    assert late.state == fleet.right_model


def test_the_job_goes_back_to_its_snapshot_if_it_loses_all_replicas():
    fleet = fleet_of("a", steps=150)
    fleet.until(lambda: fleet.deal.snapshot.step and fleet.deal.step == fleet.deal.snapshot.step + 9)
    fleet.silence("a")
    step = fleet.deal.snapshot.step
    fleet.elapse(60)
    successor = fleet.add("b")
    fleet.finish()
    assert said(fleet, f"goes back from step {step + 9} to {step}")
    assert successor.items == (150 - step) * 8


def test_a_host_that_has_lost_steps_takes_them_from_the_workers():
    fleet = fleet_of("a", "b")
    fleet.reach(5)
    copy = fleet.copy_of_state()
    fleet.reach(20)
    fleet.go_back_to(copy)
    fleet.finish()
    assert sum(worker.items for worker in fleet.workers.values()) <= (40 + 3) * 8


def test_a_step_whose_gradient_has_expired_is_dealt_again():
    fleet = fleet_of("a", "b")
    fleet.reach(5)
    before = fleet.deal
    after = told_one(msg.Deal, fleet.send(ev.GradientsSummed(before.number, 0, None, "gone", gone=True)))
    assert (after.step, after.replicas) == (before.step, before.replicas)
    assert after.number > before.number
    fleet.finish()


def test_a_coarser_grain_applies_to_all_workers():
    fleet = fleet_of("a", "b", "c")
    fleet.reach(5)
    fleet.workers["c"].say(msg.Ready, deal=fleet.deal.number, step=5, lineage=fleet.deal.lineage, grain=4)
    assert sorted(fleet.deal.parts) == [0, 4, 4]
    fleet.finish()


def test_a_coarser_grain_waits_for_the_next_step_if_the_workers_cannot_repeat_one():
    fleet = fleet_of("a", "b", "c")
    fleet.reach(5)
    deal = fleet.deal
    fleet.workers["c"].say(msg.Ready, deal=deal.number, step=5, lineage=deal.lineage, grain=4, can_repeat=False)
    assert fleet.deal == deal
    fleet.reach(6)
    assert sorted(fleet.deal.parts) == [0, 4, 4]
    fleet.finish()


def test_a_paused_job_rests():
    fleet = fleet_of("a", "b")
    fleet.reach(5)
    fleet.command("pause")
    fleet.elapse(60)
    assert (fleet.deal.step, fleet.deal.parts) == (6, [])
    fleet.command("resume")
    fleet.finish()


def test_an_early_stop_ends_with_the_weights_of_its_step():
    fleet = fleet_of("a", "b")
    fleet.reach(7)
    fleet.workers["b"].say(msg.JobReport, what="stop", reason="a callback asked for it")
    fleet.until(lambda: fleet.is_trained)
    assert fleet.model == fleet.right_model[: fleet.deal.step]
    assert fleet.deal.step < 12


def train_with_a_difference(error=0.0, **checksums):
    """From step 6 on, the second worker's model differs from the first's."""
    fleet = fleet_of("a", "b", steps=400)
    a, b = fleet.workers.values()
    for step in range(1, 130):
        fleet.reach(step)
        a.sample = msg.ModelSample(weights=[float(step), 1.0])
        b.sample = msg.ModelSample(weights=[float(step), 1.0 + error], **checksums) if step > 5 else a.sample
    return fleet


@pytest.mark.parametrize("difference", [{}, {"error": 1e-4}, {"statistics": 2.0}])
def test_a_replica_loads_the_next_snapshot_if_it_has_drifted(difference):
    fleet = train_with_a_difference(**difference)
    assert len(fleet.deal.replicas) == 2
    assert fleet.deal.snapshot.step > 5
    assert fleet.workers["b"].loads == 1 + len(difference)


@pytest.mark.parametrize(
    ("difference", "words"), [({"error": 0.5}, "weights differ"), ({"buffers": 2.0}, "a buffer")]
)
def test_any_other_difference_leaves_one_replica(difference, words):
    fleet = train_with_a_difference(**difference)
    assert len(fleet.deal.replicas) == 1
    assert words in fleet.deal.alone_because
    assert said(fleet, "the job continues on one worker")
    fleet.finish()


def test_the_replica_with_a_much_faster_link_publishes_although_its_part_is_smaller():
    fleet = LockstepFleet()
    fleet.add("far", item_s=0.02, upload_rate=1e7)
    near = fleet.add("near", upload_rate=1e9)
    fleet.finish()
    assert [deal.publisher for deal in told(msg.Deal, fleet.log) if deal.publisher][-1] == near.number


def test_a_replica_without_a_part_does_not_publish():
    fleet = LockstepFleet()
    fleet.add("slow", grain=8)
    fleet.reach(2)
    fast = fleet.add("fast", item_s=0.01)
    fleet.finish()
    assert [deal.publisher for deal in told(msg.Deal, fleet.log) if deal.publisher][-1] == fast.number


def test_weights_that_are_not_finite_stop_the_run():
    fleet = fleet_of("a", steps=3)
    fleet.begin = lambda work: fleet.engine.later(0.1, ev.SnapshotFetched(work.deal, (), "not finite"))
    fleet.until(lambda: fleet.state.stopped)
    assert not fleet.is_trained
    assert "the weights of step 3 cannot be used: not finite" in told_one(msg.Stop, fleet.log).reason


def test_a_worker_whose_losses_are_not_finite_never_reaches_the_model():
    fleet = fleet_of("a", steps=400)
    fleet.add("faulty", bad_items=range(10**6))
    fleet.finish()
    deals = told(msg.Deal, fleet.log)
    assert all(deal.previous.loss == 8 for deal in deals if deal.previous)
    assert 1 < len(said(fleet, "faulty has computed a loss that is not finite")) < 6


def test_a_script_whose_own_losses_are_not_finite_loses_a_worker_only_once():
    fleet = LockstepFleet(steps=200)
    for name in "ab":
        fleet.add(name, bad_items=range(40, 10**6, 40))
    fleet.finish()
    assert len(said(fleet, "not finite")) == 1
    assert len(fleet.deal.replicas) == 2


def test_of_the_replicas_that_leave_together_only_the_last_gives_a_snapshot():
    fleet = fleet_of("a", "b", "c")
    fleet.reach(7)
    for worker in fleet.workers.values():
        worker.is_leaving = True
    fleet.elapse(2.0)
    assert fleet.model == fleet.right_model[: fleet.deal.step]
    assert len(only(do.FetchSnapshot, fleet.log)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(25))
def test_random_faults_leave_the_right_model(seed):
    draw = random.Random(seed)
    fleet = fleet_of("w0", "w1", "w2", steps=120)
    copy = fleet.copy_of_state()
    for number in range(3, 23):
        fleet.elapse(draw.expovariate(0.7))
        worker = draw.choice(list(fleet.workers.values()))
        fault = draw.choice(["freeze", "freeze", "wake", "hang", "join", "failover", "lose writes"])
        if fleet.is_trained:
            break
        if fault in ("freeze", "wake"):
            fleet.silence(worker.name, fault == "freeze")
        elif fault == "hang":
            worker.busy_until = fleet.now + draw.uniform(0, 20)
        elif fault == "join":
            fleet.add(f"w{number}", item_s=draw.uniform(0.02, 0.3))
        else:
            fleet.go_back_to(copy if fault == "lose writes" else fleet.copy_of_state())
            copy = fleet.copy_of_state()
        for one in fleet.workers.values():
            assert one.state == fleet.right_model[: len(one.state)]
    fleet.add("last")
    fleet.finish()
