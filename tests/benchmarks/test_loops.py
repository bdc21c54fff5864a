"""The benchmark of unchanged loops, and what the stride's rule does to a fragile one."""

import json

import pytest
import torch

from anabranch.orchestrator.core.job.earned_stride import EarnedStride
from benchmarks.quality.loops import long_runs
from benchmarks.quality.loops.__main__ import PAGE, RESULTS, table
from benchmarks.quality.loops.fleet import alone, in_turn
from benchmarks.quality.loops.planned import as_planned
from benchmarks.quality.loops.scripts import DeepRegression, NormalizedRegression


class StiffRegression(DeepRegression):
    """Its curvature is 9, so any rate above 0.22 diverges."""

    steps = 200
    batch = 32
    rate = 0.19

    def model(self):
        return torch.nn.Linear(16, 4)

    def examples(self, count, *, held_out=False):
        inputs = torch.randn(count, 16) + 1
        return inputs, inputs[:, :4] + 0.3 * torch.randn(count, 4)

    def optimizer(self, parameters):
        return torch.optim.SGD(parameters, self.rate)


@pytest.mark.slow
def test_sgd_near_its_highest_rate_ends_as_alone_only_with_an_earned_stride(monkeypatch):
    script = StiffRegression()
    limit = 1.05 * alone(script, 0).loss
    assert in_turn(script, 0, [1] * 4).loss < limit
    monkeypatch.setattr(EarnedStride, "advance", lambda *_: 4.0)
    monkeypatch.setattr("anabranch.orchestrator.planning.stride.discount_of_turns", lambda *_: 1.0)
    assert not in_turn(script, 0, [1] * 4).loss < limit


@pytest.mark.slow
def test_sgd_trains_few_further_batches_only_in_a_normalized_model():
    assert in_turn(NormalizedRegression(), 0, [1, 1]).share < 0.58
    assert in_turn(DeepRegression(), 0, [1, 1]).share > 0.68


def test_the_page_shows_the_recorded_runs():
    assert table(json.loads(RESULTS.read_text())) in PAGE.read_text()
    assert long_runs.table(json.loads(long_runs.RESULTS.read_text())) in PAGE.read_text()


@pytest.mark.slow
def test_the_planner_retires_workers_once_sgd_proves_fragile():
    script = StiffRegression()
    outcome = as_planned(script, 0, 24)
    assert 1 < outcome.workers < 2
    assert outcome.loss < 1.05 * alone(script, 0).loss
