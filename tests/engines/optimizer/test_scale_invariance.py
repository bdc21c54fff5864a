"""Which models show that normalizations keep the steps of their SGD stable."""

from contextlib import ExitStack

import pytest
import torch
from torch import nn

from anabranch.engines.optimizer.scale_invariance import REPEAT_STEPS, TRIAL_STEPS, TRIALS, ScaleInvariance
from anabranch.engines.optimizer.step import OptimizerStep

ENOUGH_STEPS = TRIALS * TRIAL_STEPS


class Training:
    def __init__(self, norm, outputs=2, kind=torch.optim.SGD, **options):
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(32, 32, bias=False), norm, nn.ReLU(), nn.Linear(32, outputs))
        self.optimizer = kind(self.model.parameters(), 0.01, **options)
        self.invariance = ScaleInvariance()

    def holds_after(self, steps, loss_factor=1.0, *, is_rounded=False):
        for _ in range(steps):
            self.optimizer.zero_grad()
            with torch.autocast("cpu", torch.bfloat16, enabled=is_rounded):
                loss = self.model(torch.randn(16, 32)).square().mean()
            (loss_factor * loss).backward()
            self.invariance.observe(self.optimizer)
        return self.invariance.holds


@pytest.mark.parametrize("is_rounded", [False, True])
@pytest.mark.parametrize("norm", [nn.BatchNorm1d(32), nn.LayerNorm(32), nn.GroupNorm(4, 32)], ids=repr)
def test_a_normalized_model_is_recognized_but_not_by_one_trial(norm, is_rounded):
    training = Training(norm, momentum=0.9)
    assert not training.holds_after(TRIAL_STEPS, is_rounded=is_rounded)
    assert training.holds_after(ENOUGH_STEPS, is_rounded=is_rounded)


@pytest.mark.parametrize(
    ("norm", "options"),
    [
        pytest.param(nn.Identity(), {}, id="no normalization"),
        pytest.param(nn.BatchNorm1d(32), {"outputs": 32}, id="a large last layer"),
        pytest.param(nn.BatchNorm1d(32), {"momentum": 0.99}, id="a long momentum"),
        pytest.param(nn.BatchNorm1d(32), {"kind": torch.optim.ASGD}, id="another optimizer"),
    ],
)
def test_other_training_gives_no_evidence(norm, options):
    assert not Training(norm, **options).holds_after(ENOUGH_STEPS)


@pytest.mark.parametrize("loss_factor", [0.0, float("inf")])
def test_zero_or_overflowed_gradients_are_no_evidence_either_way(loss_factor):
    training = Training(nn.BatchNorm1d(32))
    assert not training.holds_after(ENOUGH_STEPS, loss_factor)
    assert training.holds_after(ENOUGH_STEPS + TRIAL_STEPS)
    assert training.holds_after(REPEAT_STEPS + 1, loss_factor)


def test_a_channels_last_convolution_is_recognized():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(4, 8, 3), nn.BatchNorm2d(8), nn.ReLU()).to(memory_format=torch.channels_last)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    invariance = ScaleInvariance()
    for _ in range(ENOUGH_STEPS):
        optimizer.zero_grad()
        model(torch.randn(4, 4, 6, 6)).square().mean().backward()
        invariance.observe(optimizer)
    assert invariance.holds


def test_the_evidence_ends_when_the_script_freezes_its_statistics():
    training = Training(nn.BatchNorm1d(32))
    assert training.holds_after(ENOUGH_STEPS)
    training.model.eval()
    assert not training.holds_after(REPEAT_STEPS + 1)


@pytest.mark.parametrize("has_closure", [False, True])
@pytest.mark.parametrize("is_normalized", [False, True])
def test_a_trainers_steps_are_observed_before_they_move_the_weights(has_closure, is_normalized):
    training = Training(nn.BatchNorm1d(32) if is_normalized else nn.Identity())
    optimizer = training.optimizer
    optimizer.param_groups[0]["lr"] = 0.2

    def backward():
        optimizer.zero_grad()
        nn.functional.mse_loss(training.model(torch.randn(16, 32)), torch.randn(16, 2)).backward()

    with ExitStack() as stack:
        step = OptimizerStep([optimizer])
        step.install(stack)
        [invariance] = step.try_invariance()
        for _ in range(ENOUGH_STEPS):
            if has_closure:
                optimizer.step(backward)
            else:
                backward()
                optimizer.step()
    assert invariance.holds == is_normalized
