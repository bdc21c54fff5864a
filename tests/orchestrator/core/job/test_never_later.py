"""An unchanged loop trains on one worker if several would end later, and its spares then cost it no time."""

import pytest

from anabranch.orchestrator.core.rounds import link_waits, standstill
from anabranch.orchestrator.core.status.view import view
from tests.support.core.bench import notes
from tests.support.core.linked_loop import BATCH_S, LinkedLoop
from tests.support.core.loop_job import BATCH, LoopJob


@pytest.mark.slow
@pytest.mark.parametrize("workers", [2, 4])
def test_a_very_slow_link_costs_not_even_one_pause(workers):
    loop = LinkedLoop(workers, 30.0)
    assert loop.run(epochs=2) > 0.99
    assert loop.training == ["w0"]


def test_a_link_that_is_too_slow_to_measure_before_the_first_pause_is_noticed():
    loop = LinkedLoop(2, 200.0)
    loop.run_until(lambda: loop.training == ["w0"], most_s=15)


def test_workers_are_not_judged_by_the_stride_of_their_first_steps():
    loop = LinkedLoop(4, 4.7, exact_epochs=False)
    loop.run_until(lambda: loop.workers["w0"].position > 120, most_s=30)
    assert len(loop.training) == 4


def test_the_worker_beside_the_host_stays_although_the_other_seems_a_little_faster():
    loop = LinkedLoop(2, 40.0, epochs=5)
    loop.workers["w1"].speed = 1.15
    loop.run_until(lambda: len(loop.training) == 1, most_s=30)
    assert loop.training == ["w0"]


@pytest.mark.slow
def test_a_worker_that_has_missed_batches_saves_no_weights_without_the_spares_steps():
    loop = LinkedLoop(2, 30.0)
    loop.workers["w0"].missed = 100
    loop.run_until(lambda: loop.bench.state.slicing.announced.own_weights, most_s=120)
    assert not any(loop.workers["w1"].puppet.held)


@pytest.mark.slow
def test_a_loss_of_time_that_no_report_explains_leaves_the_job_to_one_worker():
    loop = LinkedLoop(2, 2.0)
    loop.batch_s = {2: 2.2 * BATCH_S}
    loop.run_until(lambda: loop.training == ["w0"], most_s=250)
    [note] = notes("spares", loop.bench.log)
    assert "Together, they have taken longer than their steps explain" in note.reason
    assert loop.bench.state.slicing.announced.own_weights


def test_the_last_steps_of_a_new_spare_do_not_halve_the_progress_of_the_other():
    job = LoopJob("a", "b", least=BATCH)
    job.run(1, "a", "b")
    assert job.slices == {"a": BATCH}
    job.settle()
    assert job.merge(a=8, b=1) > 7.8


def test_a_worker_that_joins_again_gets_no_turns_before_it_has_the_model():
    job = LoopJob("a", least=BATCH, accumulation=1)
    fragments = len(job.bench.state.fragments)
    job.run(2, "a")
    job.join("b", adopted=[-1] * fragments)
    job.positions["b"] = job.positions["a"]
    job.run(2, "a", "b")
    assert job.slices.keys() == {"a"}
    job.report("b", adopted=[0] * fragments)
    job.run(1, "a", "b")
    assert job.slices.keys() == {"a", "b"}


def test_a_spare_whose_download_delays_its_heartbeats_stays_in_the_job():
    job = LoopJob("a", "b", least=BATCH)
    job.report("b", downloading=True)
    spare = job.bench.puppets["b"]
    member = job.bench.state.members[spare.incarnation]
    spare.silent = True
    job.run(6, "a")
    assert member.live
    job.run(6, "a")
    assert not member.live


@pytest.mark.parametrize(("is_silent", "condition"), [(True, "heartbeat overdue"), (False, "stuck")])
def test_a_worker_is_called_stuck_only_if_its_heartbeats_show_no_steps(is_silent, condition):
    job = LoopJob("a", "b", least=BATCH)
    spare = job.bench.puppets["b"]
    spare.train(1)
    job.report("b", downloading=True)
    spare.silent = is_silent
    for _ in range(60):
        job.bench.puppets["a"].train(1)
        job.run(0.1, "a")
    shown = view(job.bench.state, job.bench.now)
    assert shown["members"][1]["condition"] == condition
    assert any(finding["kind"] == "stuck worker" for finding in shown["findings"]) == (not is_silent)


def test_the_first_merge_waits_for_a_worker_that_is_still_starting():
    loop = LinkedLoop(1, 1.0, expected_workers=2)
    loop.run_until(lambda: loop.workers["w0"].position > 150, most_s=40)
    assert not loop.merges
    assert standstill.reason(loop.bench.state, loop.bench.now) is None
    loop.join("w1", 0.1)
    loop.run_until(lambda: loop.merges, most_s=3)


@pytest.mark.parametrize(("workers", "most_s"), [(1, link_waits.ARRIVAL_S + 2), (2, 15)])
def test_a_worker_that_never_comes_delays_the_first_merge_only_briefly(workers, most_s):
    loop = LinkedLoop(workers, 1.0, expected_workers=3)
    loop.batch_s = {1: 2 * BATCH_S}  # No pause comes first.
    loop.run_until(lambda: loop.merges, most_s)
    assert loop.merges[0] == workers
