"""The limits that long runs with late versions have shown (benchmarks/quality/README.md)."""

import pytest

from anabranch.orchestrator.planning import search
from anabranch.orchestrator.planning.facts import GradientFacts, Situation, TrainingFacts, WorkerFacts
from anabranch.queue.protocol.messages import JobRecipe


def planned_stride(response, steps, inner_steps, **gradients):
    recipe = JobRecipe(steps=0, batch=16, averaged=True, sliced=True, response=response)
    job = TrainingFacts(recipe, steps, gradients=GradientFacts(100.0, **gradients), fixed_inner_steps=inner_steps)
    best = search.best_plan(Situation(job, dict.fromkeys(range(4), WorkerFacts(1.0, least=16, most=16))))
    return len(best.candidate.shares) * best.discount


@pytest.mark.parametrize(("inner_steps", "stride"), [(4, 2), (8, 1.5), (16, 1)])
def test_unprotected_sgd_needs_frequent_merges_however_long_its_job_is(inner_steps, stride):
    assert planned_stride("linear", 10**6, inner_steps) == pytest.approx(stride)


@pytest.mark.parametrize("evidence", [{"is_scale_invariant": True}, {"has_tuned_rate": True}])
def test_other_long_jobs_with_such_steps_may_merge_rarely(evidence):
    assert planned_stride("linear", 10**6, 32, **evidence) >= 2


def test_sgd_keeps_several_workers_at_a_short_stride_while_it_may_yet_prove_protected():
    assert planned_stride("linear", 10**6, 32, is_settled=False) == pytest.approx(4 / 3)


def test_even_two_workers_need_fifty_merges():
    assert planned_stride("normalized", 4000, 50) == pytest.approx(1.6)
    assert planned_stride("normalized", 4000, 64) == 1
