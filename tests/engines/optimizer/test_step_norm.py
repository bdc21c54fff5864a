"""A quarter of a step is clipped by the norm that the whole step has."""

import os
import subprocess
import sys
from contextlib import ExitStack
from statistics import fmean

import pytest
import torch
from torch.nn.utils import clip_grad_norm_, clip_grad_value_

from anabranch.engines.optimizer.response import response_of
from anabranch.engines.optimizer.scaling import Factors, Scaling
from anabranch.engines.optimizer.step import BatchPart, OptimizerStep
from anabranch.frontends.unchanged_loop.patches.operations import observed_by


class Quarters:
    def __init__(self, stack):
        self.weight = torch.nn.Parameter(torch.zeros(100, 100))
        self.step = OptimizerStep([torch.optim.Adam([self.weight])])
        self.step.install(stack, scales_clipping=True)

    def begin(self, size, ratio=2.0):
        self.step.begin(BatchPart(1, 4, factors=[Factors(limit=ratio)]))
        self.weight.grad = torch.full_like(self.weight, size / 100)

    def clipped(self, size, ratio=2.0):
        self.begin(size, ratio)
        self.logged = clip_grad_norm_(self.weight, torch.inf).item()
        clip_grad_norm_(self.weight, 1.0)
        return 100 * self.weight.grad.mean().item()


@pytest.fixture
def quarters():
    with ExitStack() as stack:
        yield Quarters(stack)


def test_the_examination_of_a_loop_does_not_see_the_earlier_parts(quarters):
    """It would take them for the script's own momentum, and leave the job to one worker."""
    quarters.clipped(2)
    operations = []
    with observed_by(lambda function, *_: operations.append(function.__name__)):
        quarters.clipped(2)
    assert "stack" in operations
    assert "dot" not in operations


def test_a_rare_example_outweighs_three_common_ones_as_it_does_alone(quarters):
    clipped = [quarters.clipped(size) for size in [2, 2, 2, -22] * 2]
    assert clipped[4:] == pytest.approx([0.5, 0.5, 0.5, -5.5], rel=1e-3)
    assert quarters.logged == pytest.approx(4, rel=1e-3)


def test_a_spike_adds_no_more_than_the_limit_to_the_mean(quarters):
    assert [quarters.clipped(size) for size in (0.1, 0.1, 0.1, 1e6)][-1] / 4 == pytest.approx(1, rel=1e-3)


def test_oscillating_gradients_are_clipped_although_they_cancel(quarters):
    assert max(abs(quarters.clipped(size, ratio=1)) for size in [50, -50] * 4) < 2.01


@pytest.mark.parametrize("size", [0, torch.inf, torch.nan])
def test_an_empty_or_overflowed_gradient_spares_the_next_step(quarters, size):
    quarters.clipped(size)
    assert quarters.clipped(0.5) == pytest.approx(0.5)


def test_clipping_by_value_asks_for_whole_steps(quarters):
    quarters.clipped(5)
    assert not quarters.step.whole_step_reason
    clip_grad_value_(iter([quarters.weight]), 1e-3)
    assert quarters.weight.grad.max() == 1e-3
    assert quarters.step.whole_step_reason


@pytest.mark.processes
def test_the_ranks_of_a_sharded_model_clip_by_one_estimate():
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "-m", __name__]
    subprocess.run(command, check=True, timeout=100)


def clip_shards():
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import Shard, distribute_tensor

    mesh = init_device_mesh("cpu", (2,))
    weight = torch.nn.Parameter(distribute_tensor(torch.zeros(2, 1), mesh, [Shard(0)]))
    step = OptimizerStep([torch.optim.Adam([weight])])
    with ExitStack() as stack:
        step.install(stack, scales_clipping=True)
        for gradient in ([[3.0], [4.0]], [[9.0], [-12.0]]):
            step.begin(BatchPart(1, 2, factors=[Factors(limit=1.4)]))
            weight.grad = distribute_tensor(torch.tensor(gradient), mesh, [Shard(0)])
            norm = clip_grad_norm_(weight, 1.0)
    assert norm.full_tensor().item() == pytest.approx(10)
    assert weight.grad.full_tensor().flatten().tolist() == pytest.approx([0.9, -1.2])
    torch.distributed.barrier()


if __name__ == "__main__":
    clip_shards()
    os._exit(0)  # A thread of Gloo may still be freeing a tensor, which aborts an interpreter that is shutting down.


@pytest.mark.parametrize("lengths", [(1.0, 1.0), (0.1, 1.9)])
def test_adams_rate_makes_up_for_the_whole_norm_of_parts_with_unequal_lengths(lengths):
    draws = torch.Generator().manual_seed(0)
    weight = torch.nn.Parameter(torch.zeros(4096))
    scaling = Scaling(response_of(torch.optim.Adam([weight])), batch=8)
    sizes = torch.tensor(lengths)[torch.randint(2, (256, 1), generator=draws)]
    parts = sizes * (1 + torch.randn(256, 4096, generator=draws))
    rates = []
    for weight.grad in parts:
        rates.append(scaling.next(2, 1.0, None).rate)
        scaling.noise.observe([weight], 2)
    wholes = parts.view(64, 4, -1).mean(1)
    ratio = float((parts.square().mean() / wholes.square().mean()).sqrt())
    assert fmean(rates[32:]) == pytest.approx(ratio, rel=0.07)
