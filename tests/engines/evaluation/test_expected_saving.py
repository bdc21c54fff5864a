"""What dividing an evaluation would save, for which the workers wait for their merges and for each other."""

from types import SimpleNamespace

import torch

from anabranch.engines import meeting
from anabranch.engines.job_worker.evaluation.costs import DatasetCost
from tests.support.training.divided_evaluations import division_of, simulate


def test_the_guess_counts_only_until_the_evaluation_is_measured(monkeypatch):
    simulate(monkeypatch)
    waits_s = []
    monkeypatch.setattr(meeting, "meet", lambda *given: waits_s.append(given[-1]) or True)
    divider = division_of(torch.nn.Linear(1, 1), SimpleNamespace(worker=1))
    assert divider.expect(60) == 30, "the other of two workers takes half"
    divider.prepare("evaluation at 1", is_merged=True, is_final=False)
    assert waits_s == [20]
    divider._costs = [DatasetCost(None, seconds=8), DatasetCost(None, seconds=90, obstacle="it is a stream")]
    assert divider.expect(60) == 4
