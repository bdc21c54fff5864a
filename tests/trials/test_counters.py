"""A counter matters only if the loss depends on it, and its trial leaves no trace."""

import pytest
import torch
from torch.utils.data import DataLoader

from anabranch.trials import counters
from anabranch.trials.independence import LossTrial

PENALTIES = {
    "a slow ramp": (lambda model: 1e-6 * model.calls, "Counting.calls"),
    "a late switch": (lambda model: float(model.calls > 5000), "Counting.calls"),
    "a tensor": (lambda model: model.weight_of_penalty.clamp(max=1), "Counting.weight_of_penalty"),
    "only logs": (lambda model: model.constant, ""),
}


class Counting(torch.nn.Linear):
    calls = 0

    def __init__(self):
        super().__init__(4, 1)
        self.constant = 0.5
        self.last_loss = 0.0
        self.weight_of_penalty = torch.zeros(())


@pytest.mark.parametrize(("penalty", "named"), PENALTIES.values(), ids=PENALTIES)
def test_a_counter_is_named_if_the_loss_follows_it(monkeypatch, penalty, named):
    monkeypatch.setattr(counters, "is_own_class", lambda kind: kind is Counting)
    model = Counting()

    def loss(batch):
        model.calls += 1
        model.weight_of_penalty += 1e-5
        total = model(batch).square().mean() + penalty(model)
        model.last_loss = float(total)
        return total

    trial = LossTrial(model, DataLoader(torch.randn(8, 4), 4), loss, {}, lambda _: 1, is_float32=True)
    assert counters.counter_in(trial, range(4)) == named
    assert (model.calls, model.last_loss, model.weight_of_penalty) == (0, 0, 0)
