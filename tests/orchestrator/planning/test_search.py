"""The pure planner, on facts that are given exactly."""

import random
from dataclasses import replace

import pytest

from anabranch.orchestrator.planning import shares, stride
from anabranch.orchestrator.planning.lockstep import is_worth_a_change
from anabranch.orchestrator.planning.search import best_plan
from anabranch.orchestrator.planning.situation import (
    GradientProfile,
    NetworkProfile,
    Situation,
    TrainingProfile,
    WorkerProfile,
)
from anabranch.queue.protocol.messages import JobRecipe

BATCH = 32
LOOP = JobRecipe(steps=0, batch=BATCH, averaged=True, sliced=True, response="normalized")
TRAINER = JobRecipe(steps=20_000, batch=BATCH, averaged=True, response="normalized")
both_front_ends = pytest.mark.parametrize("recipe", [LOOP, TRAINER], ids=["loop", "trainer"])


def situation(speeds, recipe=LOOP, link_s=0.0, evaluation_s=0.0, **job):
    """An epoch takes 40 s at the speed 1. The first worker is beside the host."""
    workers = {
        number: WorkerProfile(
            0.2 / speed,
            least=BATCH if recipe.is_unchanged_loop else 1,
            most=BATCH,
            evaluation_s=evaluation_s / speed,
            link_s=link_s if number else 0.0,
            shares_host_link=bool(number and link_s),
            can_rest=True,
        )
        for number, speed in enumerate(speeds)
    }
    usual = {"steps": 20_000, "pause_batches": 200, "can_run_ahead": True, "gradients": GradientProfile(noise=3000)}
    return Situation(TrainingProfile(recipe, **usual | job), workers, NetworkProfile(host_link_s=link_s))


@both_front_ends
def test_a_script_that_needs_its_own_steps_trains_on_the_fastest_worker_alone(recipe):
    plan = best_plan(situation([0.5, 1, 0.8], recipe, against_local_steps="has sparse gradients"))
    assert (list(plan.candidate.shares), plan.candidate.factor) == ([1], 1)


@pytest.mark.parametrize(("slowdowns", "training"), [({}, 3), ({3: 1.5}, 2), ({3: 1.5, 2: 1.5}, 3)])
def test_a_group_that_is_slower_than_predicted_tries_a_smaller_one(slowdowns, training):
    plan = best_plan(replace(situation([1, 1, 0.3]), slowdowns=slowdowns))
    assert len(plan.candidate.shares) == training


def test_a_slow_worker_gets_fewer_batches_for_its_longer_evaluation():
    plan = best_plan(situation([1, 0.5], evaluation_s=10))
    assert plan.candidate.shares == {0: 3, 1: 1}
    assert 200 * plan.batch_s == pytest.approx(30 + 10)


def test_workers_that_cannot_run_ahead_wait_for_the_slowest_evaluation():
    plan = best_plan(situation([1, 0.5], evaluation_s=10, can_run_ahead=False))
    assert plan.candidate.shares == {0: 2, 1: 1}
    assert 200 * plan.seconds["evaluation"] == pytest.approx(20)


@both_front_ends
@pytest.mark.parametrize(("link_s", "training", "resting"), [(0.5, 4, 0), (8, 2, 2), (30, 1, 0)])
def test_fewer_workers_train_on_a_slower_link_and_the_others_rest_if_that_helps(recipe, link_s, training, resting):
    plan = best_plan(situation([1] * 4, recipe, link_s)).candidate
    assert (len(plan.shares), len(plan.resting)) == (training, resting)
    assert 0 in plan.shares


@pytest.mark.parametrize(("exchange_steps", "training"), [(3.0, 8), (3.7, 8), (4.1, 7)])
def test_the_spare_time_of_a_round_is_not_rounded_up_to_a_whole_step(exchange_steps, training):
    """Eight workers of a short job may merge at most every four steps."""
    step_s = 14.0 / 8
    fleet = situation([0.2 / 14.0] * 8, TRAINER, exchange_steps * step_s / 7, steps=150, pause_batches=0)
    plan = best_plan(replace(fleet, job=replace(fleet.job, exact_epochs=True)))
    assert len(plan.candidate.shares) == training
    assert plan.drift <= 1


@both_front_ends
@pytest.mark.parametrize(("inner_steps", "training"), [(8, 4), (16, 3), (32, 2), (128, 1)])
def test_a_fixed_interval_limits_the_workers_of_a_short_job(recipe, inner_steps, training):
    plan = best_plan(situation([1] * 4, recipe, steps=1000, fixed_inner_steps=inner_steps))
    assert (len(plan.candidate.shares), plan.inner_steps) == (training, inner_steps)


@pytest.mark.parametrize(
    ("recipe", "accumulation", "least"),
    [(LOOP, 1, BATCH), (LOOP, 4, BATCH), (LOOP, 1, 1), (TRAINER, 1, 1)],
    ids=["stride", "accumulation", "slices", "parts"],
)
def test_fragile_sgd_gains_no_more_by_smaller_batches_than_by_a_stride(recipe, accumulation, least):
    def speedup(noise, **gradients):
        job = {"accumulation": accumulation, "min_inner_steps": 8, "gradients": GradientProfile(noise, **gradients)}
        facts = situation([1] * 4, recipe.model_copy(update={"response": "linear"}), **job)
        workers = {number: replace(worker, least=least) for number, worker in facts.workers.items()}
        return 0.2 / best_plan(replace(facts, workers=workers)).batch_s

    assert speedup(30) == pytest.approx(1.5)
    assert speedup(30, is_scale_invariant=True) > 3
    assert speedup(3000) == pytest.approx(4, abs=0.05)


@pytest.mark.parametrize(("least", "most_steps"), [(BATCH, 7), (1, 8)], ids=["turns", "slices"])
def test_sgd_saves_no_time_by_rare_merges_before_its_gradients_are_known(least, most_steps):
    sgd = LOOP.model_copy(update={"response": "linear"})
    facts = situation([1, 1], sgd, accumulation=2, gradients=GradientProfile(is_settled=False))
    workers = {number: replace(worker, sync_s=0.2, least=least) for number, worker in facts.workers.items()}
    assert best_plan(replace(facts, workers=workers)).inner_steps <= most_steps


@pytest.mark.parametrize("turns", [[1, 1, 1, 1], [6, 6, 2, 1]])
def test_sgd_divides_its_first_steps_fully_only_once_its_model_is_known_to_be_protected(turns):
    def discount(**gradients):
        sgd = LOOP.model_copy(update={"response": "linear"})
        job = TrainingProfile(sgd, 1000, accumulation=4, gradients=GradientProfile(is_settled=False, **gradients))
        return stride.allowed_discount(job, 1.0, turns, 8)

    assert discount() == 1.5 / 4
    assert discount(is_scale_invariant=True) == 1


def test_without_spares_all_workers_train_and_the_forecast_shows_their_drift():
    plan = best_plan(situation([1] * 4, steps=1000, fixed_inner_steps=128, allows_spares=False))
    assert len(plan.candidate.shares) == 4
    assert plan.drift > 1


def test_one_worker_merges_so_rarely_that_it_costs_next_to_nothing():
    alone = situation([1])
    plan = best_plan(replace(alone, workers={0: replace(alone.workers[0], sync_s=0.2)}))
    assert 0.2 / plan.batch_s > 0.99
    assert plan.inner_steps <= alone.job.steps / 100


@both_front_ends
def test_neither_a_further_worker_nor_a_faster_link_makes_the_plan_slower(recipe):
    draw = random.Random(0)
    for _ in range(40):
        speeds = [1, *sorted((draw.uniform(0.2, 1) for _ in range(draw.randint(1, 4))), reverse=True)]
        link_s = draw.choice([0.2, 2, 6, 20])
        job = {"evaluation_s": draw.uniform(0, 15), "gradients": GradientProfile(draw.choice([2, 20, 300]))}
        batch_s = best_plan(situation(speeds, recipe, link_s, **job)).batch_s
        assert batch_s < 1.02 * best_plan(situation(speeds[:-1], recipe, link_s, **job)).batch_s
        assert batch_s < 1.02 * best_plan(situation(speeds, recipe, 2 * link_s, **job)).batch_s


def test_slices_add_up_to_the_batch_and_no_grain_could_go_to_a_faster_worker():
    draw = random.Random(0)
    for _ in range(300):
        grain = draw.choice([1, 2, 8])
        batch = grain * draw.randint(36, 80)
        least = grain * draw.choice([1, 1, 4])
        group = {
            number: WorkerProfile(draw.uniform(1, 4), least, batch, grain, draw.choice([0, 5, 50]))
            for number in range(draw.randint(1, 9))
        }
        sizes = shares.slices(batch, group)
        assert sum(sizes.values()) == batch
        assert all(size >= least and size % grain == 0 for size in sizes.values())
        step_s, size = max((group[number].seconds(size, batch), size) for number, size in sizes.items())
        if size > least:
            assert all(group[number].seconds(size + grain, batch) >= step_s for number, size in sizes.items())


@pytest.mark.parametrize(("evident_steps_left", "changes"), [(50, False), (150, True)])
def test_a_loop_of_unknown_length_keeps_lockstep_until_that_would_cost_half_a_minute(evident_steps_left, changes):
    loop = situation([1, 1], accumulation=4, evident_steps_left=evident_steps_left)
    assert is_worth_a_change(loop, present_s=0.2, other_s=0.1, factor=1.25) is changes
