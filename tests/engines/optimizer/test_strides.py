"""Which optimizers get a stride, and what it does to their steps."""

from contextlib import ExitStack

import numpy as np
import pytest
import torch

from anabranch.engines.optimizer.response import response_of, summarize
from anabranch.engines.optimizer.scaling import Factors, Scaling, exchange_tuned_rates
from anabranch.engines.optimizer.step import BatchPart, OptimizerStep
from anabranch.engines.optimizer.transient_signal import TransientSignal
from anabranch.queue.protocol.messages import Capacity, JobRecipe, JobStatus

CAPACITY = Capacity(least=1, most=1, grain=1)


class Remembering(torch.optim.Optimizer):
    """Takes the gradient's sign. It may lengthen its steps with its path, or pull towards weights of its own."""

    def __init__(self, parameters, lr=1.0, tuning=0.0, pull=0.0):
        super().__init__(parameters, {"lr": lr, "tuning": tuning, "pull": pull})

    @torch.no_grad()
    def step(self):
        [group] = self.param_groups
        [weight] = group["params"]
        own = group.setdefault("own", weight.clone())
        length = group["lr"] * max(1e-3, group["tuning"] * group.setdefault("path", 0.0))
        group["path"] += length
        own -= length * weight.grad.sign()
        weight -= length * weight.grad.sign()
        weight.lerp_(own, group["pull"])


@pytest.mark.parametrize(
    ("options", "expected"), [({}, "normalized"), ({"tuning": 0.1}, "unknown"), ({"pull": 0.1}, "unknown")]
)
def test_an_optimizer_that_remembers_its_path_is_unknown_even_during_a_warm_up(options, expected):
    optimizer = Remembering([torch.nn.Parameter(torch.zeros(4))], **options)
    torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: step / 100)
    assert summarize([response_of(optimizer)]) == expected


def make_step(optimizer, factors):
    [weight] = optimizer.param_groups[0]["params"]
    weight.grad = torch.ones_like(weight)
    step = OptimizerStep([optimizer])
    with ExitStack() as stack:
        step.install(stack)
        step.begin(BatchPart(1, 1, factors=[factors]))
        optimizer.step()
    return -weight.item()


@pytest.mark.parametrize(("job_step", "length"), [(0, 0.1 / 0.001**0.5), (10_000, 0.1)])
def test_prodigy_takes_half_the_agreed_rate_without_the_long_steps_of_a_new_start(job_step, length):
    optimizer = pytest.importorskip("prodigyopt").Prodigy([torch.nn.Parameter(torch.zeros(1))])
    assert summarize([response_of(optimizer)]) == "linear"
    scaling = Scaling(response_of(optimizer), 1)
    job = JobStatus(recipe=JobRecipe(steps=0, batch=1, response="linear"), done=job_step, tuned_rates=[0.02])
    assert exchange_tuned_rates([scaling], job, CAPACITY).tuned_rates == [1e-6]
    assert make_step(optimizer, scaling.next(1, 1, 1)) == pytest.approx(0.01 * length, rel=1e-3)
    assert exchange_tuned_rates([scaling], job, CAPACITY).tuned_rates == [0.01]


def test_sgd_keeps_its_momentum_in_a_long_stride():
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], 0.25, momentum=0.9)
    assert [make_step(optimizer, Factors(rate=4, stride=4)) for _ in range(2)] == pytest.approx([1, 2.9])


def test_gradients_count_as_noise_only_as_far_as_that_is_measured():
    draw = np.random.default_rng(0)
    transient = TransientSignal()
    shares = [transient.share]
    for steps in (8, 400):
        gradients = draw.normal(size=(steps, 1, 64))
        transient.add(gradients / np.linalg.norm(gradients, axis=2, keepdims=True))
        shares.append(transient.share)
    assert shares[0] > 0.9 > shares[1] > 0.04 > shares[2]
