"""Workers that take turns lose no example of a dataset that keeps its own place."""

import torch
from torch.utils.data import DataLoader

from tests.support.generated_loops import fleet
from tests.support.training.stateful_datasets import Numbers, next_place

EXAMPLES = 80


class Script:
    """Each example moves one weight."""

    def __init__(self, *_, **__):
        self.model = torch.nn.Embedding(EXAMPLES, 1)

    def run(self):
        optimizer = torch.optim.SGD(self.model.parameters(), 0.1)
        for numbers, _ in DataLoader(Numbers(next_place, EXAMPLES, place=0), 2, shuffle=True):
            self.model(numbers).mean().backward()
            optimizer.step()
            optimizer.zero_grad()


def test_two_workers_divide_all_examples(monkeypatch):
    monkeypatch.setattr(fleet, "Script", Script)
    first, second = (worker.moved["weight"] != 0 for worker in fleet.run_fleet(None, fleet.Fleet()))
    assert (first | second).all()
    assert (first & second).sum() < EXAMPLES / 2
