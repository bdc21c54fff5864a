"""A job's rounds follow the links of the workers that train, although one of them sits beside the host."""

import pytest

from anabranch.orchestrator.core.rounds import standstill
from anabranch.orchestrator.core.status.view import view
from tests.support.core.bench import notes
from tests.support.core.linked_loop import BATCH_S, FRAGMENTS, LinkedLoop
from tests.support.core.loop_job import BATCH, LoopJob


def reasons(loop, what):
    return [note.reason for note in notes(what, loop.bench.log)]


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "update_s", "speedup"), [(2, 4.7, 1.4), (4, 1.1, 2.4), (4, 4.7, 1.3)])
def test_every_merge_has_all_workers_and_a_pause_costs_about_one_exchange(workers, update_s, speedup):
    loop = LinkedLoop(workers, update_s)
    measured = loop.run(epochs=3)
    assert measured > speedup
    assert len(loop.training) == workers
    assert reasons(loop, "distant") == reasons(loop, "spares") == []
    assert set(loop.merges) == {workers}
    job = view(loop.bench.state, loop.bench.now)["job"]
    assert job["is_measured"]
    assert job["speedup"] == pytest.approx(measured, rel=0.03)


@pytest.mark.slow
def test_no_round_opens_that_an_expected_pause_would_have_to_repeat():
    loop = LinkedLoop(4, 1.1)
    loop.run(epochs=1)
    loop.run_until(lambda: loop.workers["w0"].stage == "merging", most_s=60)
    merges = len(loop.merges)
    loop.run_until(lambda: loop.workers["w0"].stage == "evaluating", most_s=60)
    assert len(loop.merges) - merges == FRAGMENTS


@pytest.mark.slow
def test_the_queue_of_merges_in_a_pause_does_not_raise_the_sync_interval():
    loop = LinkedLoop(2, 0.4)
    loop.merge_s = 0.29
    loop.run_until(lambda: loop.workers["w0"].stage == "merging", most_s=60)
    before = loop.bench.state.inner_steps
    loop.run(epochs=2)
    assert loop.bench.state.inner_steps <= before


@pytest.mark.slow
def test_the_steps_that_a_pause_has_merged_make_no_round_due_after_it():
    loop = LinkedLoop(2, 1.1)
    loop.run(epochs=2)
    assert loop.bench.state.due_at is None


def exchanges_of_a_pause(link_weight):
    loop = LinkedLoop(4, 3.5)
    loop.run(epochs=1)
    loop.run_until(lambda: loop.workers["w0"].stage == "merging", most_s=60)
    loop.workers["w1"].link_weight = link_weight
    began = loop.bench.now
    loop.run_until(lambda: loop.workers["w1"].stage == "evaluating", most_s=60)
    return (loop.bench.now - began) / (3 * 3.5)


@pytest.mark.slow
def test_a_pauses_downloads_overlap_its_uploads_if_one_worker_gets_little_of_the_link():
    assert exchanges_of_a_pause(0.2) < 1.5


def test_the_rounds_go_on_if_an_expected_pause_does_not_come():
    loop = LinkedLoop(2, 1.1)
    loop.bench.state.slicing.pauses.note_pause(30)
    loop.run_until(lambda: loop.workers["w0"].position > 62, most_s=60)
    merges = len(loop.merges)
    loop.run_until(lambda: loop.workers["w0"].position > 100, most_s=60)
    assert len(loop.merges) >= merges + FRAGMENTS


@pytest.mark.slow
def test_the_sync_interval_follows_the_shared_link():
    loop = LinkedLoop(4, 1.1)
    loop.run(epochs=3)
    needed = 3 * 1.1 / BATCH_S
    assert needed <= loop.bench.state.inner_steps <= 2 * needed
    assert loop.bench.state.real_inner_steps == loop.bench.state.inner_steps


@pytest.mark.slow
def test_one_worker_trains_if_the_pauses_cost_more_than_the_others_save():
    loop = LinkedLoop(2, 23.0)
    assert loop.run(epochs=8) > 0.95
    assert loop.training == ["w0"]
    assert view(loop.bench.state, loop.bench.now)["job"]["slow_spares"] == ["w1"]
    [reason] = reasons(loop, "spares")
    assert "w1. An update of the model takes 23 s on the link of w1" in reason

    loop.workers["w1"].fragment_s = 0.1
    loop.run_until(lambda: len(loop.training) == 2, most_s=90)


def test_a_spare_does_not_return_because_its_link_seems_slightly_faster():
    loop = LinkedLoop(2, 13.0, exact_epochs=False)
    loop.run_until(lambda: reasons(loop, "spares"), most_s=60)
    assert loop.training == ["w0"]

    loop.workers["w1"].fragment_s = 9.8 / FRAGMENTS
    most_training = 1
    until = loop.bench.now + 15
    while loop.bench.now < until:
        loop.run_until(lambda before=loop.bench.now: loop.bench.now > before, most_s=1)
        most_training = max(most_training, len(loop.training))
    assert most_training == 1


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["training", "merging"])
@pytest.mark.parametrize("fault", ["dies", "hangs"])
def test_a_failed_worker_delays_the_rounds_only_for_seconds(stage, fault):
    loop = LinkedLoop(3, 1.1)
    loop.run(epochs=1)
    failing = loop.workers["w2"]
    loop.run_until(lambda: failing.stage == stage and failing.uploads, most_s=60)
    if fault == "dies":
        failing.puppet.silent = True
    else:
        failing.stage = "hung"
    merges = len(loop.merges)
    loop.run_until(lambda: len(loop.merges) >= merges + 3, most_s=6)
    loop.run(epochs=3)
    assert loop.training == ["w0", "w1"]


def test_a_worker_whose_link_is_far_slower_than_the_others_becomes_a_spare():
    loop = LinkedLoop(3, 0.4)
    loop.workers["w2"].fragment_s = 16 / FRAGMENTS
    loop.run_until(lambda: loop.training == ["w0", "w1"], most_s=30)


def test_a_joiners_long_download_holds_up_no_pause_and_is_not_outrun_by_the_merges():
    loop = LinkedLoop(1, 23.0)
    loop.run_until(lambda: len(loop.merges) > FRAGMENTS, most_s=10)
    loop.bench.join("late")
    loop.bench.puppets["late"].extra["downloading"] = True
    merges = len(loop.merges)
    loop.run_until(lambda: loop.workers["w0"].position > 150, most_s=40)
    assert len(loop.merges) - merges < FRAGMENTS
    assert standstill.reason(loop.bench.state, loop.bench.now) is None
    assert loop.run(epochs=1) > 0.97


def test_a_worker_gets_turns_only_once_it_has_nearly_the_current_versions():
    job = LoopJob("a", least=BATCH, accumulation=1)
    job.bench.state.fragments[0].version = 9
    job.bench.puppets["a"].adopted[0] = 9
    job.join("b", downloading=True)
    job.run(2, "a", "b")
    assert job.slices.keys() == {"a"}
    job.bench.puppets["b"].adopted[0] = 8
    job.run(1, "a", "b")
    assert job.slices.keys() == {"a", "b"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("report", "keeps_its_turns"),
    [({"idle": True, "downloading": True}, True), ({"loading": True}, True), ({"downloading": True}, False)],
    ids=["waits for a download", "starts a loader", "hangs while its other thread downloads"],
)
def test_a_worker_that_waits_for_a_good_reason_is_not_hung(report, keeps_its_turns):
    job = LoopJob("a", "b", least=BATCH, accumulation=1)
    job.speeds = {"a": 640.0, "b": 640.0}
    job.run(1, "a", "b")
    job.report("b", **report)
    job.run(0.4, "a")
    job.bench.elapse(40)
    job.report("b", **dict.fromkeys(report, False))
    assert ("b" in job.slices) == keeps_its_turns
    job.report("b", **report)
    job.bench.elapse(180)
    assert job.slices.keys() == {"a"}
