"""The limits that long runs with late versions have shown (benchmarks/quality/README.md)."""

import pytest

from anabranch.orchestrator.planning import search
from anabranch.orchestrator.planning.situation import GradientProfile, Situation, TrainingProfile, WorkerProfile
from anabranch.queue.protocol.messages import JobRecipe


def planned_stride(response, steps, inner_steps, noise=100.0, **gradients):
    recipe = JobRecipe(steps=0, batch=16, averaged=True, sliced=True, response=response)
    job = TrainingProfile(recipe, steps, gradients=GradientProfile(noise, **gradients), fixed_inner_steps=inner_steps)
    best = search.best_plan(Situation(job, dict.fromkeys(range(4), WorkerProfile(1.0, least=16, most=16))))
    return len(best.candidate.shares) * best.discount


@pytest.mark.parametrize(("inner_steps", "stride"), [(4, 2), (8, 1.5), (16, 1)])
def test_unprotected_sgd_needs_frequent_merges_however_long_its_job_is(inner_steps, stride):
    assert planned_stride("linear", 10**6, inner_steps, noise=15.0) == pytest.approx(stride)


@pytest.mark.parametrize(("noise", "stride"), [(None, 1.5), (32.0, 1.5), (48.0, 1.75), (64.0, 2)])
def test_only_gradients_that_are_nearly_all_noise_allow_such_a_job_more(noise, stride):
    assert planned_stride("linear", 10**6, 8, noise) == pytest.approx(stride, abs=0.05)


@pytest.mark.parametrize("is_loop", [False, True])
@pytest.mark.parametrize(("inner_steps", "is_protected", "count"), [(8, False, 4), (48, False, 1), (48, True, 4)])
def test_smaller_batches_of_sgd_need_frequent_merges_from_the_first_step(is_loop, inner_steps, is_protected, count):
    recipe = JobRecipe(steps=0 if is_loop else 10**6, batch=16, averaged=True, sliced=is_loop, response="linear")
    gradients = GradientProfile(is_settled=False, is_scale_invariant=is_protected)
    job = TrainingProfile(recipe, 10**6, gradients=gradients, fixed_inner_steps=inner_steps)
    worker = WorkerProfile(1.0, least=1, most=16, repeat_s=None)
    best = search.best_plan(Situation(job, dict.fromkeys(range(4), worker)))
    assert len(best.candidate.shares) == count


@pytest.mark.parametrize("evidence", [{"is_scale_invariant": True}, {"has_tuned_rate": True}])
def test_other_long_jobs_with_such_steps_may_merge_rarely(evidence):
    assert planned_stride("linear", 10**6, 32, **evidence) >= 2


def test_sgd_keeps_several_workers_at_a_short_stride_while_it_may_yet_prove_protected():
    assert planned_stride("linear", 10**6, 32, noise=15.0, is_settled=False) == pytest.approx(4 / 3)


def test_even_two_workers_need_fifty_merges():
    assert planned_stride("normalized", 4000, 50) == pytest.approx(1.6)
    assert planned_stride("normalized", 4000, 64) == 1
