"""Damped tensors and a falling rate allow a longer stride, and the model stays as good as alone."""

import pytest
import torch

from anabranch.engines.optimizer.rate_decay import RateDecay
from anabranch.engines.optimizer.stride_damping import SAMPLED_ELEMENTS, WINDOW_STEPS, StrideDamping
from anabranch.orchestrator.core.state import JobState
from anabranch.orchestrator.planning.measurements import gradients
from anabranch.orchestrator.planning.stride import discount_of_turns
from anabranch.queue.protocol.messages import Capacity, JobRecipe
from benchmarks.quality.loops import fleet, scripts


def next_step_after(gradients, size=4):
    """Return the length of a step of 1 with a stride of 4, after a window with these gradients in turn."""
    parameter = torch.zeros(size, requires_grad=True)
    damping = StrideDamping()
    for step in range(WINDOW_STEPS + 1):
        parameter.grad = torch.full((size,), gradients[step % len(gradients)])
        parameter.data.fill_(3)
        damping.before_step([parameter], 4.0)
        parameter.data.add_(1)
        damping.after_step()
    [value] = parameter.detach().unique().tolist()
    return value - 3


@pytest.mark.parametrize("size", [4, 3 * SAMPLED_ELEMENTS])
def test_only_a_tensor_whose_steps_cancel_loses_its_stride(size):
    assert next_step_after([1.0, -1.0], size) == 0.25
    assert next_step_after([1.0, -0.5], size) == 1


@pytest.mark.parametrize("gradients", [[0.0], [1.0, float("inf")]])
def test_zero_or_overflowed_gradients_damp_nothing(gradients):
    assert next_step_after(gradients) == 1


@pytest.mark.parametrize(
    ("rates", "headroom"),
    [
        pytest.param([(0.0, 0.0), (0.5, 0.5), (1.0, 1.0)], 1, id="a warm-up"),
        pytest.param([(1.0, 4.0), (0.25, 2.0)], 2, id="the group that has fallen least"),
        pytest.param([(1.0, 0.0), (0.25, 0.0)], 4, id="a frozen group"),
        pytest.param([(1.0, 1.0), (0.1, 0.1), (1.0, 1.0)], 1, id="a restart"),
        pytest.param([(1.0, torch.tensor(1.0)), (0.5, torch.tensor(0.5))], 1, id="a tensor"),
    ],
)
def test_the_headroom_is_the_fall_of_the_rates(rates, headroom):
    optimizer = torch.optim.SGD([{"params": [torch.zeros(1)]} for _ in range(2)])
    decay = RateDecay()
    for of_step in rates:
        for group, rate in zip(optimizer.param_groups, of_step, strict=True):
            group["lr"] = rate
        decay.observe(optimizer)
    assert decay.headroom == headroom


@pytest.mark.parametrize(
    ("response", "damping", "inner_steps", "passes"),
    [
        pytest.param("normalized", [False, False], 48, 1, id="Adam"),
        pytest.param("linear", [True, True], 12, 1, id="damped SGD"),
        pytest.param("linear", [True, True], 16, 1.41, id="rare merges"),
        pytest.param("linear", [True, False], 12, 1.41, id="one worker does not damp"),
        pytest.param("normalized", [False] * 16, 48, 2, id="many workers"),
    ],
)
def test_a_fallen_rate_saves_further_batches_only_where_that_is_safe(response, damping, inner_steps, passes):
    recipe = JobRecipe(steps=0, batch=1, averaged=True, sliced=True, response=response)
    fields = {"least": 1, "most": 1, "grain": 1, "noise": 10.0, "scale_invariant": True, "rate_headroom": 10.0}
    workers = {number: Capacity(damps_stride=damps, **fields) for number, damps in enumerate(damping)}
    facts = gradients(JobState(recipe, 1), workers)
    found = 1 / discount_of_turns(response, facts, len(workers), len(workers), inner_steps)
    assert found == pytest.approx(passes, abs=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("rate", [0.4, 0.004], ids=["a last layer that fluctuates", "one that is still on its way"])
def test_a_normalized_model_learns_as_alone_from_half_of_the_batches(rate):
    script = scripts.NormalizedRegression()
    script.rate = rate
    outcome = fleet.in_turn(script, 700, [1, 1], inner_steps=12)
    assert outcome.share < 0.56
    assert outcome.loss < max(fleet.alone(script, seed).loss for seed in range(700, 705))
