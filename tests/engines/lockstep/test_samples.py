"""A model's sample changes with each of its tensors, and tells running statistics from other buffers."""

import torch
from torch import nn

from anabranch.engines.lockstep.samples import sample_of
from anabranch.spec import MergeSpec
from anabranch.workers.model.tensors import buffers_of


def test_each_tensor_changes_its_own_field():
    model = nn.Sequential(nn.Linear(300, 40), nn.BatchNorm1d(40), nn.Linear(40, 1).bfloat16())
    model.register_buffer("usage", torch.zeros(3, dtype=torch.int64))
    buffers = list(buffers_of(model, MergeSpec(), copies=True).values())

    def changed_by(tensor):
        before = sample_of(list(model.parameters()), buffers)
        tensor.data += 1
        after = sample_of(list(model.parameters()), buffers)
        assert after.spacing == torch.finfo(torch.bfloat16).eps
        return [name for name, value in after if value != getattr(before, name)]

    for parameter in model.parameters():
        assert changed_by(parameter) == ["weights"]
    assert changed_by(model[1].running_mean) == ["statistics"]
    assert changed_by(model[1].num_batches_tracked) == [], "each replica counts its own batches"
    assert changed_by(model.usage) == ["buffers"]
