"""Two workers take whole batches in turn, with a real host and without `--loss`."""

import itertools

import pytest

from tests.support.training.unchanged_loops import BATCH

pytestmark = pytest.mark.timeout(300)


def examples_of(machines, name):
    return [number for numbers in machines.notes(name, "numbers") for number in numbers]


def has_counted_every_batch_once(machines):
    return machines.notes("a", "odometer") == pytest.approx(machines.notes("alone", "odometer"), rel=0.15)


@pytest.mark.parametrize("machines", [["--set=job.exact_epochs=true"]], indirect=True)
def test_each_worker_loads_and_trains_its_batches_and_repeats_its_last_one_for_the_others(machines):
    machines.together("ready_batches", loss="")
    machines.all_succeed()
    assert machines.has_learned()
    assert has_counted_every_batch_once(machines)
    assert machines.notes("a", "weights") == machines.notes("b", "weights")
    assert set(machines.sizes("a")) == {BATCH}
    assert machines.share_of_examples() < 1.15
    assert len(machines.notes("a", "loaded")) + len(machines.notes("b", "loaded")) < 1.25 * 180
    last_epoch = [number for name in "ab" for number in examples_of(machines, name)[-30 * BATCH :]]
    assert len(set(last_epoch)) > 0.9 * 1920

    steps = machines.notes("a", "step")
    assert len(steps) == 180
    repeated = [(earlier, step) for earlier, step in itertools.pairwise(steps) if step[1] == earlier[1]]
    assert len(repeated) > 70
    assert len({jitter for _, jitter, _ in steps}) == len(steps) - len(repeated)
    assert all(step == pytest.approx(earlier, rel=1e-4) for earlier, step in repeated)


@pytest.mark.release
@pytest.mark.parametrize("machines", [["--set=job.exact_epochs=true"]], indirect=True)
def test_a_skipped_first_batch_does_not_cost_the_later_epochs_their_progress(machines):
    machines.together("looks_at_its_first_batch", loss="")
    machines.all_succeed()
    assert has_counted_every_batch_once(machines)
    assert machines.share_of_examples() < 1.15


@pytest.mark.parametrize("machines", [["--set=job.exact_epochs=true"]], indirect=True)
def test_the_backward_passes_mark_the_batches_of_a_loop_without_a_loader(machines):
    machines.together("drawn_batches", loss="", a={"meets_at": 6}, b={"meets_at": 6})
    machines.all_succeed()
    assert machines.has_learned()
    assert has_counted_every_batch_once(machines)
    assert machines.share_of_examples() < 1.15
    batches = [tuple(numbers) for name in "ab" for numbers in machines.notes(name, "numbers")[9:]]
    assert len(set(batches)) == len(batches), "both compute only the first nine batches"
    assert machines.notes("a", "unannounced") == machines.notes("b", "unannounced")


@pytest.mark.parametrize(
    "machines", [["--set=job.method=lockstep"], ["--set=job.method=local"]], indirect=True, ids=["lockstep", "local"]
)
def test_the_workers_divide_one_stream_and_repeat_a_gradient_penalty(machines):
    machines.together("streamed_with_a_penalty", loss="", a={"meets_at": 4}, b={"meets_at": 4})
    machines.all_succeed()
    assert machines.has_learned()
    assert machines.share_of_examples() < 1.15
    last_pass = set()
    for name in "ab":  # Their shares follow their speeds.
        last_pass.update(examples_of(machines, name)[machines.notes(name, "earlier_batches")[-1] * BATCH :])
    assert len(last_pass) > 0.9 * 3840


def test_a_recurrent_state_gets_every_batch(machines):
    machines.together("recurrent", loss="")
    machines.all_succeed()
    assert "carries a recurrent state" in machines.log("a")
    assert examples_of(machines, "a")[-30 * BATCH :] == list(range(960))
    assert machines.has_learned()


@pytest.mark.release
@pytest.mark.parametrize("loop", ["accelerated", "two_networks", "cycled", "compiled"])
def test_other_kinds_of_loop_take_turns(machines, loop):
    machines.together(loop, loss="", a={"meets_at": 12}, b={"meets_at": 12})
    machines.all_succeed()
    assert machines.has_learned()
    assert machines.notes("a", "weights") == machines.notes("b", "weights")


@pytest.mark.release
def test_a_script_that_scores_its_training_rows_with_gradients_gets_all_of_them(machines):
    machines.together("scores_its_training_rows", loss="")
    machines.all_succeed()
    assert len(set(machines.notes("a", "scored")[0])) == 30


@pytest.mark.release
def test_the_survivor_takes_over_the_turns_of_a_dead_worker(machines):
    machines.together("long", loss="", b={"at": 40, "does": "SIGKILL"})
    machines.ends("a")
    machines.ends("alone")
    assert len(set(examples_of(machines, "a")[-30 * BATCH :])) == 960
    assert machines.has_learned()
