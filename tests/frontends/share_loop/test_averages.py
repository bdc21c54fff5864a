"""A moving average lags behind the weights by as many of the job's steps as it does alone."""

import copy
from contextlib import suppress

import pytest
import torch

import anabranch
from tests.support.training.scripted_run import LeftError, parts

STEPS = 201


def averaged(rate, buffer_rate=0.0):
    """Train tensors that equal the job's step. Returns their average, and what the script's updates alone make it."""
    model, optimizer, loader = parts(STEPS)
    model.register_buffer("mean", torch.zeros(1))
    for one in model.parameters():
        one.data.zero_()
    average, count, plain = copy.deepcopy(model), 0, 0.0
    job = anabranch.share(model, optimizer, loader, epochs=1)
    for _ in job.epochs():
        for _ in job.batches():
            for one in model.parameters():
                one.grad = one.detach() - job.step
            model.mean.fill_(job.step)
            optimizer.step()
            if job.step < STEPS:
                count += 1
                plain += rate(count) * (model.weight.item() - plain)
                average.weight.data.lerp_(model.weight.data, rate(count))
                average.mean.lerp_(model.mean, buffer_rate)
    return {name: one.item() for name, one in average.state_dict().items()}, plain


@pytest.mark.slow
@pytest.mark.parametrize("buffer_rate", [0.0, 0.03, 1.0])
@pytest.mark.parametrize("stride", [1, 2, 4])
def test_a_worker_that_skips_steps_has_the_average_of_the_script_alone(scripted, stride, buffer_rate):
    alone, _ = averaged(lambda _: 0.01, buffer_rate)
    scripted(range(0, STEPS, stride), final=None)
    assert averaged(lambda _: 0.01, buffer_rate)[0] == pytest.approx(alone, rel=0.02 * (stride > 1))


def test_a_late_worker_corrects_its_average_from_its_first_steps(scripted):
    alone, first = averaged(lambda _: 0.01)[0], scripted(range(150), then="preempted")
    with suppress(LeftError):
        averaged(lambda _: 0.01)
    scripted(range(150, STEPS, 2), first.facts, weights=first.model.state_dict(), final=None)
    assert averaged(lambda _: 0.01)[0]["weight"] == pytest.approx(alone["weight"], rel=0.03)


@pytest.mark.slow
@pytest.mark.parametrize(
    "rate",
    [lambda n: 1 / n, lambda n: 9 / (10 + n), lambda n: 0.1 * (n % 2 == 0), lambda n: 0.1 * (n % 4 == 1)],
    ids=["equal weights", "warm-up", "every second update", "every fourth update"],
)
def test_other_averages_stay_as_the_script_leaves_them(scripted, rate):
    scripted(range(0, STEPS, 2), final=None)
    average, plain = averaged(rate)
    assert average["weight"] == pytest.approx(plain, rel=1e-4)
