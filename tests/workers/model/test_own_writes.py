"""Changes that a script makes to its model are told from those of its optimizer and of Anabranch."""

import pytest
import torch
from torch import nn
from torch.nn.utils import parametrizations, prune, spectral_norm

from anabranch.workers.model import own_writes
from anabranch.workers.model.own_writes import OwnWrites


@pytest.fixture(autouse=True)
def looks_in_every_step(monkeypatch):
    monkeypatch.setattr(own_writes, "FIRST_LOOKS", 100)


def found_after(model, between):
    """Train five steps, and call `between` after the third."""
    optimizer = torch.optim.Adam(model.parameters())
    writes = OwnWrites(model, [optimizer])
    for step in range(5):
        model(torch.randn(4, 8)).square().sum().backward()
        optimizer.step()
        found = writes.look()
        if step == 2:
            between(writes)
    return found


def layers():
    return nn.Sequential(*(nn.Linear(8, 8) for _ in range(20)))


def test_a_mask_through_data_changes_the_weights():
    model = layers()
    assert found_after(model, lambda _: [layer.weight.data[::2].zero_() for layer in model]) == "weights"


def test_torchs_pruning_changes_the_buffers():
    model = layers()
    assert found_after(model, lambda _: prune.l1_unstructured(model[7], "weight", 0.5)) == "buffers"


def test_a_swap_that_is_undone_changes_nothing():
    model = layers()

    def swap(_):
        for parameter in [*model.parameters()] * 2:
            parameter.data.neg_()

    assert not found_after(model, swap)


@pytest.mark.parametrize("is_masked_before", [False, True])
def test_an_adoption_neither_counts_nor_hides_a_write(is_masked_before):
    model = nn.Linear(8, 8)

    def adopt(writes):
        if is_masked_before:
            model.weight.data[0] = 0
        writes.compare()
        model.weight.data += 1
        writes.mark()

    assert bool(found_after(model, adopt)) == is_masked_before


def test_the_statistics_of_normalizations_do_not_count():
    normalized = [spectral_norm(nn.Linear(8, 8)), parametrizations.spectral_norm(nn.Linear(8, 8)), nn.BatchNorm1d(8)]
    model = nn.Sequential(*normalized)
    model.register_buffer("table", torch.tensor([True, False]))
    assert not found_after(model, lambda _: None)
