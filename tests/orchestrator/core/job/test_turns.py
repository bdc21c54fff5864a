"""The host deals out an unchanged loop's whole batches, and chooses between that and slices."""

import pytest

from anabranch.orchestrator.core import stored_state
from anabranch.orchestrator.core.status.view import view
from anabranch.orchestrator.planning import stride
from tests.support.core.loop_job import BATCH, RECIPE, LoopJob


def whole_batches(*names, accumulation=1, **options):
    return LoopJob(*names, least=BATCH, accumulation=accumulation, **options)


def test_turns_follow_the_speeds_but_not_their_noise():
    job = whole_batches("a", "b")
    assert job.turns == {"a": 1, "b": 1}
    assert job.slices == {"a": BATCH, "b": BATCH}
    job.speeds = {"a": 420.0, "b": 390.0}
    job.run(5, "a", "b")
    assert job.turns == {"a": 1, "b": 1}
    job.speeds["b"] = 210.0
    job.run(2, "a", "b")
    assert job.announced.turns == [2, 1]


def test_other_turns_begin_beyond_the_furthest_worker_unless_one_is_gone():
    job = whole_batches("a", "b", "c")
    job.speeds = dict.fromkeys("abc", 400.0)
    job.run(2, "a", "b", "c")
    equal = job.turns
    job.speeds["b"] = 200.0
    job.positions["c"] += 30
    while job.turns == equal:
        job.run(0.1, "a", "b", "c")
    assert 10 < job.announced.turns_from - job.positions["c"] < 30
    job.run(10, "a", "c")
    assert job.turns.keys() == {"a", "c"}
    assert job.announced.turns_from == 0


@pytest.mark.parametrize(("accumulation", "turns"), [(1, {"a": 4, "b": 1}), (8, {"a": 6, "b": 1})])
def test_a_slow_worker_gets_enough_turns_to_keep_its_stride_short(accumulation, turns):
    job = whole_batches("a", "b", accumulation=accumulation)
    job.speeds = {"a": 600.0, "b": 100.0}
    job.run(2, "a", "b")
    assert job.turns == turns


def test_a_worker_that_repeats_a_batch_more_slowly_than_the_others_train_it_becomes_a_spare():
    job = whole_batches("a", "b", accumulation=8)
    job.speeds = {"a": 640.0, "b": 160.0}
    job.repeat_s = {"b": 0.3}
    job.run(10, "a", "b")
    assert job.slices == {"a": BATCH}


def test_without_scaled_rates_only_the_accumulation_is_dealt_out():
    fixed = RECIPE.model_copy(update={"averaged": False})
    assert len(whole_batches("a", "b", "c", accumulation=2, recipe=fixed).turns) == 2
    assert whole_batches("a", "b", recipe=fixed).slices == {"a": BATCH}


@pytest.mark.parametrize(
    ("accumulation", "overhead", "takes_turns"),
    [(1, 0.0, False), (1, 8.0, False), (1, 999.0, True), (2, 0.0, True)],
)
def test_slices_are_kept_unless_turns_are_clearly_faster_or_keep_the_recipe_too(accumulation, overhead, takes_turns):
    job = LoopJob("a", "b", accumulation=accumulation)
    job.speeds = {"a": 400.0, "b": 400.0}
    job.overhead = overhead
    job.noise = 300.0
    job.run(5, "a", "b")
    assert bool(job.turns) == takes_turns
    assert sum(job.slices.values()) == (2 if takes_turns else 1) * BATCH


@pytest.mark.parametrize(("accumulation", "noise", "passes"), [(4, 1.0, 1.0), (1, 1.0, 2.5), (1, 10.0, 2.0)])
def test_the_workers_train_further_batches_where_their_stride_would_be_too_long(accumulation, noise, passes):
    job = whole_batches("a", "b", "c", "d", accumulation=accumulation)
    job.noise = noise
    job.run(9, "a", "b", "c", "d")
    assert job.announced.passes == pytest.approx(passes)


@pytest.mark.parametrize(("noise", "inner_steps", "gain"), [(1, 1, 1.6), (10, 1, 2.0), (300, 1, 3.9), (300, 8, 2.6)])
def test_the_gain_of_four_workers_is_as_documented(noise, inner_steps, gain):
    assert 4 * stride.discount(4, noise, stride.STRIDE_RISK * inner_steps) == pytest.approx(gain, abs=0.06)


def test_each_workers_share_counts_the_scripts_examples_and_not_the_further_ones():
    job = whole_batches("a", "b")
    job.run(10, "a", "b")
    for name in "ab":
        job.report(name, processed=69 * BATCH)
    assert view(job.bench.state, job.bench.now)["job"]["shares"] == {"a": 0.69, "b": 0.69}


@pytest.mark.parametrize("rounds", [[{"a": 8, "b": 4}], [{"a": 8}, {"b": 4}]])
def test_each_update_counts_by_its_workers_turns_in_whichever_round_it_arrives(rounds):
    job = whole_batches("a", "b")
    job.speeds = {"a": 400.0, "b": 200.0}
    job.run(2, "a", "b")
    job.settle()
    assert sum(job.merge(**steps) for steps in rounds) == pytest.approx(8 * 2 / 3 + 4 / 3)


def test_a_long_batch_is_no_hang_but_a_dead_workers_turns_are_taken_over():
    job = whole_batches("a", "b")
    job.speeds = {"a": BATCH / 2, "b": BATCH / 2}
    job.run(1, "a", "b")
    job.run(7, "a")
    assert job.turns == {"a": 1, "b": 1}
    job.run(2, "a")
    assert job.slices == {"a": BATCH}
    assert job.announced.turns == []


def test_a_new_leader_deals_the_turns_again():
    job = whole_batches("a", "b")
    job.run(1, "a", "b")
    state = job.bench.state
    record = stored_state.core_record(state, job.bench.now)
    restored = stored_state.restore(record, [], {}, spec=state.spec, nonce="next", broadcast=0, now=0.0)
    state.job = restored.job
    state.slicing = restored.slicing
    job.run(1, "a", "b")
    assert job.turns == {"a": 1, "b": 1}
