"""A job keeps lockstep unless that is much slower or impossible, and then continues with local steps."""

import pytest

from anabranch.orchestrator.core.status.view import view
from anabranch.queue.protocol import messages as msg
from tests.support.core.bench import told
from tests.support.core.lockstep_fleet import LockstepFleet

MBIT = 1e6 / 8


def adapter_on_four(mbit, reports_speeds=True, doubt="", **options):
    """A step takes 14 s alone, and trains 20M parameters. The others try the first machine's link at once."""
    fleet = LockstepFleet(**{"steps": 150, "elements": 20_000_000} | options)
    fleet.expected_workers = 4
    fleet.reports_speeds = reports_speeds
    fleet.doubt = doubt
    fleet.add("near", item_s=1.75, upload_rate=10_000 * MBIT)
    for name in "abc":
        fleet.add(name, item_s=1.75, upload_rate=mbit * MBIT / 3)
    return fleet


def method_of(fleet):
    return view(fleet.state, fleet.now)["job"]["method"]


def test_a_fast_link_keeps_lockstep_on_all_workers():
    fleet = adapter_on_four(1000, exchange_s=0.4)
    fleet.reach(20)
    assert fleet.deal.parts == [2, 2, 2, 2]
    assert "sum their gradients" in method_of(fleet)


@pytest.mark.parametrize("mbit", [100, 5])
def test_a_script_that_needs_its_own_steps_keeps_lockstep_on_as_many_workers_as_pay(mbit):
    fleet = adapter_on_four(mbit, doubt="trains with Lion")
    fleet.reach(20)
    assert "sum their gradients" in method_of(fleet)
    assert (len(fleet.deal.replicas) > 1) == (mbit == 100)


def test_a_link_that_affords_eight_bits_gets_those_and_keeps_lockstep():
    fleet = adapter_on_four(1200, exchange_s=0.5)
    fleet.reach(20)
    assert (fleet.deal.parts, fleet.deal.codec) == ([2, 2, 2, 2], "int8")


@pytest.mark.parametrize(("overlapping", "codec"), [("near a b c", "int8"), ("near a b", "int4")])
def test_more_bits_need_every_replica_to_send_during_its_backward_pass(overlapping, codec):
    fleet = adapter_on_four(500, exchange_s=0.3)
    for name in overlapping.split():
        fleet.workers[name].leads_s = [0.12 * later for later in range(10)]
    fleet.reach(25)
    assert (fleet.deal.parts, fleet.deal.codec) == ([2, 2, 2, 2], codec)


def test_neither_the_workers_shared_trials_nor_the_order_of_their_arrival_end_lockstep():
    fleet = adapter_on_four(500, exchange_s=0.6)
    fleet.reach(20)
    assert fleet.deal.parts == [2, 2, 2, 2]


@pytest.mark.parametrize(("slow_steps", "falls_back"), [(3, False), (10, True)])
def test_a_few_slow_steps_do_not_end_lockstep_however_long_a_step_takes(slow_steps, falls_back):
    fleet = LockstepFleet(steps=150, elements=20_000_000, exchange_s=0.3)
    for name, speed in zip("abc", (1, 0.6, 0.3), strict=True):
        fleet.add(name, item_s=1.75 / speed, upload_rate=1000 * MBIT)
    fleet.reach(10)
    fleet.exchange_s = 3.0
    fleet.until(lambda: fleet.has_local_steps or fleet.deal.step >= 10 + slow_steps)
    fleet.exchange_s = 0.3
    fleet.until(lambda: fleet.has_local_steps or fleet.deal.step >= 30)
    assert fleet.has_local_steps == falls_back


@pytest.mark.parametrize(("mbit", "replicas"), [(500, 4), (10, 1)])
def test_workers_join_a_first_step_that_takes_longer_than_their_exchange(mbit, replicas):
    fleet = adapter_on_four(mbit, reports_speeds=False)
    fleet.reach(1)
    assert max(len(deal.replicas) for deal in told(msg.Deal, fleet.log) if not deal.step) == replicas


def test_a_slow_link_gets_local_steps_before_it_has_carried_a_gradient():
    fleet = adapter_on_four(100)
    fleet.until(lambda: fleet.has_local_steps, within_s=30)
    assert "local steps, because lockstep would take 1." in method_of(fleet)
    assert all(len(deal.replicas) <= 1 for deal in told(msg.Deal, fleet.log))


def test_a_job_that_gives_up_its_first_step_keeps_the_initial_model_that_its_workers_have():
    fleet = adapter_on_four(100)
    fleet.until(lambda: fleet.has_local_steps, within_s=5)
    assert {fragment.version for fragment in fleet.state.fragments} == {0}
    assert fleet.state.job.settled == 0


def test_the_setting_keeps_lockstep_on_a_slow_link():
    fleet = adapter_on_four(100, method="lockstep")
    fleet.reach(10)
    assert (len(fleet.deal.replicas), fleet.deal.codec) == (4, "int4")


def test_one_slow_link_makes_a_spare_if_the_others_are_nearly_as_fast_without_it():
    fleet = adapter_on_four(1000)
    fleet.add("far", item_s=7.0, upload_rate=5 * MBIT)
    fleet.reach(20)
    assert view(fleet.state, fleet.now)["job"]["spares"] == ["far"]


def test_a_single_worker_whose_snapshots_would_stall_it_gets_local_steps():
    fleet = LockstepFleet(steps=60, elements=100_000_000)
    fleet.add("far", item_s=1.75, upload_rate=20 * MBIT)
    fleet.until(lambda: fleet.has_local_steps, within_s=30)
    assert not any(deal.publisher and deal.needs_optimizers for deal in told(msg.Deal, fleet.log))


@pytest.mark.parametrize(("steps", "falls_back"), [(400, False), (40_000, True)])
def test_a_slow_exchange_matters_only_in_a_long_job(steps, falls_back):
    fleet = LockstepFleet(steps=steps, exchange_s=0.05)
    for name in "ab":
        fleet.add(name, item_s=0.01)
    fleet.until(lambda: fleet.has_local_steps or fleet.is_trained)
    assert fleet.has_local_steps == falls_back


@pytest.mark.parametrize("steps", [40, 5000])  # In the longer job, a range has several steps.
def test_the_leases_begin_where_lockstep_has_ended(steps):
    fleet = LockstepFleet(steps=steps)
    for name in "ab":
        fleet.add(name)
    fleet.reach(7)
    fleet.workers["b"].obstacle = "the script skips the rest of an epoch"
    fleet.until(lambda: any(message.leases for message in told(msg.Leases, fleet.log)))
    first = next(lease for message in told(msg.Leases, fleet.log) for lease in message.leases)
    assert fleet.model == fleet.right_model[: len(fleet.model)]
    assert first.first + first.start == fleet.state.job.done == 8 * len(fleet.model) >= 8 * 7
    assert method_of(fleet) == "the workers make local steps, because the script skips the rest of an epoch"


def test_a_script_that_needs_local_steps_takes_the_job_with_it():
    fleet = LockstepFleet()
    fleet.add("a")
    fleet.reach(3)
    fleet.join("site")
    recipe = msg.JobRecipe(steps=40, batch=8, method_reason="the script trains on its own data")
    request = {"items": 100, "fingerprint": msg.ANY_DATASET, "wanted": 1, "after": 0, "recipe": recipe}
    capacity = msg.Capacity(least=1, most=8, grain=1)
    fleet.say("site", msg.RangeRequest(incarnation=fleet.puppets["site"].incarnation, capacity=capacity, **request))
    fleet.until(lambda: fleet.has_local_steps, within_s=5)
    assert method_of(fleet).endswith("the script trains on its own data")
