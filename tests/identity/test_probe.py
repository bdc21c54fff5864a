"""The outline runs the script's own code, and leaves no trace in its state."""

import copy
import io
import json
import random

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from anabranch.queue.protocol.messages import JobRecipe
from anabranch.workers.sampling.streams import StreamSource
from tests.identity.outlines import ROWS, outline

SEEN = {"batches": 0}


class Stateful(torch.nn.Module):
    calls = 0

    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.BatchNorm1d(3), torch.nn.Dropout())
        self.teacher = torch.nn.Linear(3, 3).requires_grad_(False)
        self.losses, self.counts, self.draws = [], np.zeros(2), np.random.default_rng()

    def forward(self, batch):
        Stateful.calls += 1
        SEEN["batches"] += 1
        self.counts += 1
        self.teacher.weight[1:].lerp_(self.layers[0].weight[1:], 0.5)
        self.teacher.weight.mul_(0.9)
        self.teacher.bias.data = self.teacher.bias * 0.9
        self.last = (
            self.layers(batch[0].mul_(2)).square().mean() + self.draws.random() + random.random() + torch.rand(())
        )
        self.losses.append(self.last)
        return self.last


def test_a_loss_that_changes_all_kinds_of_state_is_probed_without_a_trace():
    def state():
        generators = model.draws.bit_generator.state, random.getstate(), torch.get_rng_state().tolist()
        tensors = [one.tolist() for one in (*model.state_dict().values(), model.counts, ROWS[100][0])]
        modes = [module.training for module in model.modules()]
        return copy.deepcopy([generators, tensors, modes, sorted(vars(model)), model.losses, Stateful.calls, SEEN])

    model = Stateful().eval()
    before = state()
    assert outline(model, loss=model).losses
    assert state() == before


def test_a_loss_that_draws_from_an_iterator_is_not_probed():
    numbers = iter(range(9))

    def loss(batch):
        return 0 * next(numbers)

    assert (outline(loss=loss, holds={"the trainer": loss}).losses, next(numbers)) == ({}, 0)


@pytest.mark.parametrize(
    "write", [lambda file: file.write("x"), lambda file: print(file=file), lambda file: json.dump(1, file)]
)
def test_the_probe_ends_before_the_script_writes_a_log(write):
    log = io.StringIO()
    assert (outline(loss=lambda batch: write(log) or 1.0).losses, log.getvalue()) == ({}, "")


def test_a_dataset_does_not_remember_that_it_was_read():
    class Counting:
        reads = 0

        def __len__(self):
            return 50

        def __getitem__(self, place):
            self.reads += 1
            return place

    rows = Counting()
    assert (outline(rows=rows).examples, rows.reads) == (50, 0)


def test_a_stream_that_can_be_read_once_loses_nothing_and_a_changed_one_begins_again():
    class Once(IterableDataset):
        def __iter__(self):
            return self.numbers

    stream, recipe = Once(), JobRecipe(steps=9, batch=1, epoch_steps=0, seed=7)
    stream.numbers = iter(range(9))
    source = StreamSource(DataLoader(stream), 1, own_seed=None, limit=None)
    source.open(7, 1)
    source.begin(recipe, 1)
    assert source.sample().item() == 0
    stream.numbers = iter(range(5, 9))
    source.begin(recipe, 1)
    assert source.sample().item() == 5
