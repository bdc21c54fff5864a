import numpy as np
import torch
from torch import nn

from anabranch.engines.lockstep.statistics import Statistics
from anabranch.spec import MergeSpec
from anabranch.workers.model.tensors import buffers_of


def statistics_of(layer):
    return Statistics(list(buffers_of(nn.Sequential(layer), MergeSpec(), copies=True).values()))


def exchange(layers, items):
    replicas = [statistics_of(layer) for layer in layers]
    total = sum(np.frombuffer(one.encode(count), np.float32) for one, count in zip(replicas, items, strict=True))
    for replica in replicas:
        replica.replace(total.data, sum(items))


def test_the_replicas_get_the_running_mean_of_the_whole_batch():
    torch.manual_seed(0)
    inputs = torch.randn(48, 5) + torch.arange(48.0)[:, None]
    alone, first, second = (nn.BatchNorm1d(5) for _ in range(3))
    alone(inputs)
    first(inputs[:32])
    second(inputs[32:])
    exchange([first, second], [32, 16])
    torch.testing.assert_close(first.running_mean, alone.running_mean)
    assert torch.equal(first.running_var, second.running_var)
    assert first.num_batches_tracked == 1


def test_the_statistics_of_a_frozen_layer_stay_exactly_as_they_are():
    original = torch.rand(1000, generator=torch.Generator().manual_seed(0))
    layers = [nn.BatchNorm1d(1000) for _ in range(3)]
    for layer in layers:
        layer.running_var.copy_(original)
    exchange(layers, [7, 3, 1])
    assert torch.equal(layers[0].running_var, original)


def test_a_model_without_such_layers_needs_no_further_fragment():
    assert statistics_of(nn.LayerNorm(3)).size == 0
