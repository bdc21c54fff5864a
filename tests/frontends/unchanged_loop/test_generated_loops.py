"""Loops with several sources of data, read-ahead, skipped batches and heads move each parameter as far as alone."""

import pytest

from tests.support.generated_loops.comparison import compare, draw_job
from tests.support.generated_loops.fleet import Fleet, run_fleet
from tests.support.generated_loops.script import RATE, Features

DIVIDED = [
    Features(sources="alternating", accumulation=2, optimizer="adam", epoch_batches=48),
    Features(skips="first", targets="cache"),
    Features(skips="resume", read_ahead=1, targets="cache", loss="function"),
    Features(sources="zipped", loss="function"),
    Features(sources="every fourth"),
    Features(sources="two in one loss", epochs=4, epoch_batches=16),
    Features(heads=2, accumulation=2, optimizer="adam", epoch_batches=60),
    Features(read_ahead=1, reads_across_epochs=True, targets="cache"),
    Features(sources="cycled", read_ahead=2),
    Features(sources="by epoch", skips="by content", epoch_batches=31),
]


@pytest.mark.slow
@pytest.mark.parametrize("features", DIVIDED, ids=str)
def test_a_loop_is_divided_and_learns_as_alone(features):
    outcome = compare(features, Fleet())
    assert (outcome.kind, outcome.cause, outcome.faults) == ("divided", "", [])
    assert outcome.work < 0.75


def test_a_state_is_noticed_behind_a_fused_loss():
    outcome = compare(Features(carries_state=True, loss="fused", epochs=1), Fleet())
    assert (outcome.kind, outcome.cause, outcome.faults) == ("falls back", "CARRIED_STATE", [])


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(22), 929, 1057])
def test_a_generated_loop_gives_no_wrong_result(seed):
    features, fleet = draw_job(seed)
    outcome = compare(features, fleet)
    assert outcome.faults == [], (features, fleet)
    assert outcome.kind != "stops"


def steps_of(workers):
    return float(sum(worker.moved["trunk"] for worker in workers)) / -RATE


@pytest.mark.slow
@pytest.mark.parametrize("skips", ["forward memory", "backward memory"])
def test_a_small_gpu_makes_up_for_the_batches_that_only_it_skips(skips):
    large, small = run_fleet(Features(skips=skips, epoch_batches=100), Fleet())
    assert steps_of([large, small]) == pytest.approx(200, abs=4)
    assert small.pauses == large.pauses == [200]
    assert "trains further batches" in small.log[0]
    assert large.log == []


@pytest.mark.slow
@pytest.mark.parametrize(("sources", "passes"), [("one", 2.0), ("indexed", 1.0)])
def test_a_small_gpu_leaves_if_it_cannot_make_up_for_them(sources, passes):
    large, small = run_fleet(Features(sources=sources, skips="forward memory"), Fleet(passes=passes))
    assert small.has_left
    assert not large.has_left


@pytest.mark.slow
@pytest.mark.parametrize(("skips", "read_ahead"), [("forward memory", 1), ("by content", 0)])
def test_a_spare_does_not_go_on_copying_a_batch_that_the_script_skips(skips, read_ahead):
    workers = run_fleet(Features(skips=skips, read_ahead=read_ahead, is_shuffled=True), Fleet((1, 0)))
    assert [(worker.refusal, worker.position) for worker in workers] == [("", 72), ("", 72)]


@pytest.mark.slow
def test_batches_that_every_machine_skips_are_not_made_up_for():
    workers = run_fleet(Features(skips="every fifth", epoch_batches=100), Fleet((2, 1)))
    assert steps_of(workers) == pytest.approx(160, abs=2)
    assert not any(worker.log for worker in workers)


@pytest.mark.slow
def test_a_worker_repays_the_steps_in_which_it_had_no_batch():
    workers = run_fleet(Features(accumulation=2, optimizer="adam", skips="every fifth", epoch_batches=150), Fleet())
    assert steps_of(workers) == pytest.approx(120, rel=0.03)
