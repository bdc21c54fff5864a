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


def found_after(model, between, hook=None):
    """Train five steps, and call `between` after the third."""
    optimizer = torch.optim.Adam(model.parameters())
    if hook:
        optimizer.register_step_post_hook(hook)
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


def test_a_single_value_that_no_sample_has_counts_too():
    model = nn.Sequential(nn.Linear(8, 300), *(nn.Linear(300, 300) for _ in range(20)))
    assert found_after(model, lambda _: model[4].weight.data[0, 1].zero_()) == "weights"


@pytest.mark.parametrize("clips", [False, True])
def test_a_hook_of_the_optimizer_counts_if_it_writes(clips):
    model = layers()
    limit = 0.1 if clips else 100
    found = found_after(model, lambda _: None, lambda *_: model[3].weight.data.clamp_(-limit, limit))
    assert found == ("weights" if clips else "")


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
