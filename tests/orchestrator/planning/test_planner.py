"""The planner directs the real core in virtual time."""

import random
from types import SimpleNamespace

import pytest

from anabranch.engines.time_account import TimeAccount
from anabranch.orchestrator.core.job import progress
from anabranch.orchestrator.core.status.view import view
from anabranch.orchestrator.planning import corrections, planner, search
from anabranch.orchestrator.replay.decisions import replay_decisions
from anabranch.orchestrator.replay.journal import Journal, JournaledCore
from anabranch.queue.protocol.messages import (
    Capacity,
    JobRecipe,
    JobReport,
    LoopTimes,
    RangeRequest,
    Recall,
    ScriptPace,
)
from anabranch.spec import RunSpec
from tests.support.core.bench import Bench, notes, told
from tests.support.core.linked_loop import LinkedLoop
from tests.support.core.loop_job import BATCH, LoopJob


def unequal(speeds, evaluation_s):
    loop = LinkedLoop(len(speeds), 0.1)
    loop.evaluation_s = evaluation_s
    for worker, speed in zip(loop.workers.values(), speeds, strict=True):
        worker.speed = speed
        worker.slowness = 1 / speed
    return loop


def test_the_times_of_a_loop_without_a_loader_count_all_batches_of_its_steps():
    times = TimeAccount(0, epoch_batches=5).times(3)
    pace = ScriptPace(position=3, accumulation=8, times=times, counts_steps=True)
    member = SimpleNamespace(capacity=Capacity(least=1, most=1, grain=1, pace=pace))
    converted = corrections.times_of(member)
    assert (converted.batches, converted.pause_batches) == (24, 40)


def said(bench):
    return [note.reason for note in notes("spares", bench.log)]


@pytest.mark.slow
def test_the_others_train_and_merge_during_a_slow_workers_evaluation_and_it_is_not_hung():
    loop = unequal([1, 0.5], evaluation_s=10)
    loop.run(epochs=2)
    began = loop.bench.now
    merges = len(loop.merges)
    loop.run_until(lambda: loop.workers["w1"].epochs == 2, most_s=11)
    assert loop.workers["w0"].position > 455
    assert len(loop.merges) > merges
    speedup = loop.run(epochs=3)
    assert loop.bench.now - began < 43, "waiting for the slower evaluation would take 47 s"
    assert not said(loop.bench)
    assert view(loop.bench.state, loop.bench.now)["job"]["speedup"] == pytest.approx(speedup, rel=0.05)


@pytest.mark.slow
def test_a_slow_worker_that_has_joined_first_neither_delays_the_job_nor_flatters_its_speedup():
    loop = unequal([0.3, 1], evaluation_s=20)
    loop.run_until(lambda: loop.workers["w1"].epochs == 3, most_s=190)
    assert loop.training == ["w1"]
    assert not any("makes no steps" in text for text in said(loop.bench))
    assert progress.speedup(loop.bench.state, loop.bench.state.job) == pytest.approx(180 / loop.bench.now, rel=0.05)


def test_a_slow_last_epoch_does_not_flatter_the_speedup_of_the_earlier_ones():
    loop = unequal([1, 1], evaluation_s=0.1)
    loop.run(epochs=3)
    before = progress.speedup(loop.bench.state, loop.bench.state.job)
    for worker in loop.workers.values():
        worker.speed, worker.slowness = 0.5, 2
    loop.run(epochs=4)
    assert progress.speedup(loop.bench.state, loop.bench.state.job) == pytest.approx(before, rel=0.05)


@pytest.mark.slow
def test_a_single_workers_long_evaluation_is_no_hang_although_a_spare_waits_for_its_weights():
    loop = LinkedLoop(2, 30.0)
    loop.evaluation_s = 90.0
    assert loop.run(epochs=1) > 0.98
    assert len(said(loop.bench)) == 1


def test_a_loop_of_unknown_length_trains_on_fewer_workers_and_the_host_names_the_link():
    loop = LinkedLoop(4, 4.0, epochs=0)
    loop.run_until(lambda: said(loop.bench) or loop.bench.state.plan.drifts, most_s=10)
    assert loop.training == ["w0", "w1"]
    assert "4 workers would merge too rarely" in said(loop.bench)[0]
    assert "on the link of the host, which would have to be" in said(loop.bench)[0]


def test_a_loop_in_turns_is_warned_of_rare_merges_if_it_may_have_no_spares():
    loop = LinkedLoop(4, 4.0, epochs=0)
    loop.bench.command("set", "job.spares", False)
    loop.run_until(lambda: len(loop.merges) > 10, most_s=60)
    assert len(loop.training) == 4
    assert "rare merges" in [finding["kind"] for finding in view(loop.bench.state, loop.bench.now)["findings"]]


@pytest.mark.slow
def test_time_that_the_script_also_loses_alone_costs_only_one_trial():
    loop = LinkedLoop(2, 0.1)
    loop.batch_s = {1: 0.5, 2: 0.6}
    loop.run_until(lambda: len(loop.training) == 1, most_s=250)
    loop.run_until(lambda: len(loop.training) == 2, most_s=300)


def test_a_slow_spare_is_judged_anew_after_a_while(monkeypatch):
    monkeypatch.setattr(planner, "RETRY_S", 40.0)
    job = LoopJob("a", "b", least=16)
    job.speeds = {"a": 400.0, "b": 20.0}
    job.run(10, "a", "b")
    del job.speeds["b"]  # A spare reports no speed after a while.
    job.run(28, "a", "b")
    assert job.slices == {"a": BATCH}
    job.run(40, "a", "b")
    assert job.slices.keys() == {"a", "b"}


@pytest.mark.slow
def test_a_journal_replays_without_the_planner(tmp_path, monkeypatch):
    loop = LinkedLoop(4, 4.0, epochs=0)
    journal = Journal(tmp_path)
    loop.bench.engine.core = JournaledCore(loop.bench.state, journal, "a test")
    loop.run_until(lambda: loop.bench.state.slicing.deferred, most_s=30)
    journal.close()
    monkeypatch.delattr(search, "with_best_interval")
    replayed = replay_decisions(sorted((tmp_path / "journal").iterdir()))
    assert replayed.difference is None
    assert replayed.decisions > 100


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_extreme_reports_always_leave_a_plan_that_covers_the_batch(seed):
    draw = random.Random(seed)
    job = LoopJob("a", "b", "c")
    extremes = [0.0, 5e-324, 1e-8, 1.0, 400.0, 1e12]
    for _ in range(30):
        job.speeds = {name: draw.choice(extremes) for name in "abc"}
        job.repeat_s = {name: draw.choice(extremes) for name in "abc"}
        job.overhead, job.noise = draw.choices(extremes, k=2)
        job.least = draw.choice([2, 32, BATCH, 2 * BATCH])
        job.accumulation = draw.choice([0, 1, 1000])
        job.report(draw.choice("abc"), transfer_s=draw.choice(extremes))
        job.run(0.6, "a", "b", "c")
        assert sum(job.slices.values()) == BATCH * max(1, len(job.turns))


def trainers(transfer_s, **times):
    """Alone, a step takes 0.16 s. The host shares the machine of w0."""
    bench = Bench(RunSpec(), sizes=[100_000] * 8)
    recipe = JobRecipe(steps=40_000, batch=32, averaged=True)
    measured = LoopTimes(batches=1000, elapsed_s=100.0, script_s=5.0, wait_s=0.0, pauses=5, **times)
    capacity = Capacity(least=1, most=32, grain=1, items_per_s=200.0, alone_per_s=200.0, times=measured)
    fields = {"items": 1000, "fingerprint": "a" * 16, "wanted": 1, "after": 0, "recipe": recipe}
    for index in range(4):
        puppet = bench.worker(f"w{index}")
        bench.say(puppet.name, RangeRequest(incarnation=puppet.incarnation, capacity=capacity, **fields))
        puppet.extra |= {"transfer_s": transfer_s if index else 0.001, "idle": True, "leased": 100}
        puppet.held = [0] * 8
    bench.elapse(60)
    return bench


@pytest.mark.slow
@pytest.mark.parametrize(("steps", "evaluation_s", "training"), [(5, 0.0, 1), (300, 0.0, 4), (5, 20.0, 4)])
def test_a_trainers_workers_train_unless_their_waits_cost_more_than_they_save(steps, evaluation_s, training):
    bench = trainers(0.3, pause_batches=steps, evaluation_s=evaluation_s, saved_s=evaluation_s)
    assert len(bench.state.job.batches) == training


def test_a_trainers_spares_rest_until_the_job_ends_and_its_speedup_is_measured():
    bench = trainers(2.5, pause_batches=200, evaluation_s=3.0, saved_s=10.0)
    assert bench.state.slicing.deferred == {3, 4}
    job = view(bench.state, bench.now)["job"]
    assert job["is_measured"]
    assert 0.99 < job["speedup"] / ((160 + 15) / 100) < 0.999, "the first step and the final merge lower it a little"
    [recall] = told(Recall, bench.say("w0", JobReport(incarnation=1, what="stop")))
    assert recall.incarnations == [3, 4]


@pytest.mark.slow
@pytest.mark.parametrize(("is_clearing", "resting"), [(True, (3, 4)), (False, ())])
def test_a_link_is_not_blamed_while_new_spares_still_use_the_hosts(is_clearing, resting):
    bench = trainers(2.5, pause_batches=200)
    bench.puppets["w3"].extra["downloading"] = is_clearing
    for merges in range(20):
        bench.state.counts["all arrived"] = merges
        bench.elapse(3)
    assert bench.state.plan.resting == resting


def test_a_loop_is_not_called_stuck_in_the_first_step_that_it_times():
    job = LoopJob("a")
    conditions = []
    for _ in range(70):
        job.bench.engine.elapse(1)
        job.report("a")
        conditions.append(view(job.bench.state, job.bench.now)["members"][0]["condition"])
    assert set(conditions[:55]) == {"live"}
    assert conditions[-1] == "stuck"
