"""A job earns its stride, loses it after an explosion, and has no final model if it has diverged."""

import random
from dataclasses import replace

import pytest

from anabranch.orchestrator.core.instructions import Merge
from anabranch.orchestrator.core.job import progress, strides
from anabranch.orchestrator.core.job.earned_stride import LOSS_WINDOW, EarnedStride, LossWatch, Stability
from anabranch.orchestrator.planning.situation import GradientProfile
from anabranch.orchestrator.planning.stride import discount_of_turns
from anabranch.queue.protocol.messages import JobReport, Stop
from tests.support.core.bench import only, told
from tests.support.core.job_fleet import Fleet
from tests.support.core.loop_job import BATCH, RECIPE, LoopJob


def robust_job(*names):
    job = LoopJob(*names, least=BATCH, accumulation=1, recipe=RECIPE.model_copy(update={"response": "normalized"}))
    job.noise = 300.0
    for name in names:  # Rounds would wait a minute for this second step.
        job.bench.puppets[name].train(1)
    return job


def stride(job):
    """Return the slowest worker's."""
    return sum(job.turns.values()) / min(job.turns.values()) / job.announced.passes


def status(job):
    return progress.status(job.bench.state, job.bench.state.job)


def is_accepted(job, norm):
    bench = job.bench
    bench.steps(a=2)
    bench.fetched(bench.contributed("a", steps=2), norm)
    is_refused = bool(bench.state.fragments[0].refused)
    for order in only(Merge, bench.log):
        if order.round in bench.state.rounds:
            bench.merge(order)
    return not is_refused


@pytest.mark.parametrize(("speed", "full"), [(400.0, 2), (200.0, 3)])
def test_every_workers_stride_starts_at_one_and_grows_to_its_full_length(speed, full):
    job = robust_job("a", "b")
    job.speeds = {"a": 400.0, "b": speed}
    job.run(1.5, "a", "b")
    assert stride(job) == pytest.approx(1)
    job.run(1.5, "a", "b")
    assert 1.2 < stride(job) < 1.7
    job.run(4, "a", "b")
    assert stride(job) == pytest.approx(full)


def test_steps_on_one_worker_earn_no_stride_for_those_that_join_later():
    earned = EarnedStride()
    earned.advance(1000, 1, "normalized")
    assert earned.advance(1004, 8, "normalized") < 1.2


@pytest.mark.parametrize(
    ("response", "noise", "gain"),
    [("linear", 1, 1), ("linear", 50, 2), ("normalized", 5, 2.2), ("normalized", 50, 3.8)],
)
def test_four_workers_gain_as_much_as_their_optimizer_and_noise_allow(response, noise, gain):
    assert 4 * discount_of_turns(response, GradientProfile(noise), 4, 4, 8) == pytest.approx(gain, abs=0.06)


def test_eight_workers_lengthen_the_stride_of_sgd_no_more_than_four():
    assert 8 * discount_of_turns("linear", GradientProfile(50), 8, 8, 8) == 2


def test_sgd_earns_a_longer_stride_only_while_a_worker_shows_that_the_model_is_scale_invariant():
    job = LoopJob("a", "b", least=BATCH, accumulation=1, recipe=RECIPE.model_copy(update={"response": "linear"}))
    job.noise = 20.0
    job.run(6, "a", "b")
    assert stride(job) == pytest.approx(1.42, abs=0.05)
    job.scale_invariant = {"a"}
    job.run(4, "a", "b")
    assert stride(job) == pytest.approx(1.9, abs=0.05)
    job.scale_invariant = set()
    job.run(1, "a", "b")
    assert stride(job) == pytest.approx(1.42, abs=0.05)


def test_a_scale_invariant_model_earns_no_longer_stride_with_rare_merges():
    invariant = GradientProfile(50, is_scale_invariant=True)
    assert (
        discount_of_turns("linear", invariant, 4, 4, 8) == discount_of_turns("normalized", invariant, 4, 4, 8) > 0.9
    )
    assert discount_of_turns("linear", invariant, 4, 4, 16) == 0.5


def test_an_exploded_update_is_refused_and_the_stride_stays_short_under_a_new_leader_too():
    job = robust_job("a", "b")
    job.run(5, "a", "b")
    assert [is_accepted(job, norm) for norm in (1, 1, 1, 1, 3, 100, 100)] == [True] * 5 + [False] * 2
    assert status(job).setbacks == 1
    job.bench.state.job = job.bench.reload().job
    job.run(6, "a", "b")
    assert 1 < stride(job) < 1.1


def test_an_update_that_a_warm_up_has_enlarged_is_no_explosion():
    job = robust_job("a", "b")
    job.run(5, "a", "b")
    job.report("a", learning_rate=1e-4)
    assert all(is_accepted(job, 1) for _ in range(4))
    job.report("a", learning_rate=3e-4)
    assert is_accepted(job, 8)
    assert not is_accepted(job, 64)


def test_a_warm_up_that_goes_on_during_the_uploads_is_no_explosion():
    job = robust_job("a", "b")
    state = job.bench.state
    job.run(5, "a", "b")
    job.report("a", learning_rate=1e-5)
    job.bench.steps(a=6, b=6)
    [round_] = state.rounds.values()

    def judge(norm, steps, rate):
        job.report("a", learning_rate=rate)
        return strides.judge(state, replace(job.bench.offer("a", round_.fragment, steps=steps), length=norm))

    assert not any(judge(0.001, 2, 7e-5) for _ in range(4))
    assert judge(1.7, 90, 3.6e-4) is None
    assert judge(170, 90, 3.6e-4)


def test_a_large_update_without_a_stride_is_the_scripts_own():
    job = robust_job("a")
    job.run(5, "a")
    assert all(is_accepted(job, norm) for norm in (1, 1, 1, 1, 100))


@pytest.mark.parametrize(("accepted", "is_on", "stops"), [(0, True, True), (0, False, False), (9, True, False)])
def test_a_loop_with_too_many_non_finite_updates_has_no_final_model(accepted, is_on, stops):
    job = robust_job("a")
    bench = job.bench
    bench.command("set", "job.stop_on_divergence", is_on)
    bench.steps(a=2)
    bench.fetch_failed(bench.contributed("a"), "non-finite values")
    for _ in range(accepted):
        assert is_accepted(job, 1)
    said = bench.say("a", JobReport(incarnation=bench.puppets["a"].incarnation, what="stop"))
    assert any("has diverged" in stop.reason for stop in told(Stop, said)) == stops
    assert (status(job).stage == "training") == stops


def test_a_trainers_job_whose_loss_stays_exploded_has_no_final_model():
    fleet = Fleet(steps=8)
    fleet.join("a")
    fleet.world.engine.elapse(2)
    state = fleet.world.state
    state.job.stability.losses.exploded_above = 0.5
    fleet.world.engine.elapse(20)
    assert state.stopped
    assert state.job.stage == "closing"


@pytest.mark.slow
@pytest.mark.parametrize(("response", "grows"), [("normalized", True), ("unknown", False)])
def test_a_trainers_indivisible_batch_gets_a_stride_only_with_a_known_optimizer(response, grows):
    fleet = Fleet(steps=100)
    fleet.recipe = fleet.recipe.model_copy(update={"averaged": grows, "response": response})
    for name in "ab":
        fleet.join(name, least=8, grain=8)
    fleet.world.engine.elapse(8)
    assert fleet.world.state.job.discount == 0.5
    fleet.world.engine.elapse(22)
    assert fleet.world.state.job.discount == (0.71 if grows else 0.5)


@pytest.mark.parametrize(
    ("levels", "scatter", "alarms", "has_diverged"),
    [
        ([2.3, 1, 0.3, 2.3, 2.3], 0.1, 1, True),
        ([2.3, 1, 0.3, 2.3, 0.4], 0.1, 1, False),
        ([1.08**window for window in range(12)], 0.1, 1, False),
        ([2.3, 1e-4, 1e-2], 0.1, 0, False),
        ([0.1] * 500, 1.5, 0, False),
        ([-5, -1], 0.1, 0, False),
    ],
    ids=["collapse", "spike", "drift", "converged", "diffusion", "negative"],
)
def test_only_a_sudden_and_lasting_rise_of_the_loss_is_a_divergence(levels, scatter, alarms, has_diverged):
    draw = random.Random(0)
    watch = LossWatch()
    losses = [level * draw.lognormvariate(0, scatter) for level in levels for _ in range(LOSS_WINDOW)]
    assert sum(watch.add(loss, is_suspect=True) for loss in losses) == alarms
    assert (watch.exploded_above is not None) == has_diverged


@pytest.mark.parametrize(("high", "has_diverged"), [(3, False), (8, True)])
def test_an_explosion_in_the_last_steps_counts_too(high, has_diverged):
    stability = Stability()
    stability.stride.advance(100, 2, "linear")
    for index, level in enumerate([0.2] * 40 + [5.0] * high):
        stability.explosion(0, 1.0, 1, level + index / 1000)
    assert bool(stability.divergence) == has_diverged


def test_a_tuned_rate_is_the_workers_median_and_must_settle_before_the_stride_grows():
    earned = EarnedStride()
    earned.agree([[1e-6], [1e-3], [9e-3], []])
    earned.agree([[1e-6]])
    assert earned.tuned_rates == [1e-3]
    assert earned.advance(100, 2, "normalized") == 2
    earned.agree([[5e-3]])
    assert earned.advance(110, 2, "normalized") == 1
