"""The mean of the workers' scaled steps is the step that the script makes alone."""

import asyncio
import weakref
from contextlib import ExitStack
from functools import partial

import numpy as np
import pytest
import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.data import DataLoader

import anabranch
from anabranch.engines.optimizer.gradient_noise import GradientNoise
from anabranch.engines.optimizer.response import OptimizerResponse, response_of
from anabranch.engines.optimizer.scaling import Factors, Scaling, shortened_warmup
from anabranch.engines.optimizer.step import BatchPart, OptimizerStep
from anabranch.merge.next_version import VersionData, next_version
from anabranch.model import layout_for, merger_for
from anabranch.orchestrator.replay.archive import replay_merges
from anabranch.spec import RunSpec, parse_spec
from tests.support.core.job_fleet import Fleet
from tests.support.harness import bench
from tests.support.training.sessions import give_every_worker, spec_of

ADAMW = OptimizerResponse(1, True, 0.999)
NEGLECTS = "would give rare examples less weight in a smaller batch"


class Signs(torch.optim.Optimizer):
    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for parameter in group["params"]:
                parameter -= group["lr"] * parameter.grad.sign()


class Adam(torch.optim.SGD):
    def step(self):
        pytest.fail("a script's subclass may count its steps")


def weights(count=8):
    return [torch.nn.Parameter(torch.zeros(16, 32)) for _ in range(count)]


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        (torch.optim.AdamW, ADAMW),
        (partial(torch.optim.Adam, decoupled_weight_decay=True, fused=True), ADAMW),
        (torch.optim.Adam, OptimizerResponse(1, False, 0.999)),
        (partial(torch.optim.Adam, betas=(0.9, 0.95)), OptimizerResponse(1, False, 0.95)),
        (torch.optim.RAdam, OptimizerResponse(1, False, 0.999)),
        (torch.optim.RMSprop, OptimizerResponse(1, False, 0.99)),
        (partial(torch.optim.RMSprop, eps=1.0), OptimizerResponse(0, True, 0.99)),
        (torch.optim.Muon, OptimizerResponse(1, True, whole_step_reason=f"Muon {NEGLECTS}")),
        (partial(torch.optim.SGD, momentum=0.9, nesterov=True), OptimizerResponse(0, True)),
        (Adam, OptimizerResponse(0, True)),
        (Signs, OptimizerResponse(1, whole_step_reason=f"Signs {NEGLECTS}")),
        (torch.optim.LBFGS, None),
    ],
)
def test_an_optimizer_is_known_by_its_steps_and_stays_untouched(kind, expected):
    optimizer, random = kind(weights(1), lr=0.0), torch.get_rng_state()
    before = optimizer.state_dict()
    with register_optimizer_step_pre_hook(lambda *_: pytest.fail("a global hook saw the trial")):
        assert response_of(optimizer) == expected
    assert optimizer.state_dict() == before
    assert torch.equal(random, torch.get_rng_state())


@pytest.mark.parametrize("turn", [1, -1, 1j], ids=["steady", "alternating", "period of four"])
def test_the_noise_scale_is_found_despite_oscillation_overflow_and_unused_weights(turn):
    torch.manual_seed(0)
    noise, parameters, true = GradientNoise(), weights(), 2**0.5 * torch.randn(8, 16, 32, dtype=torch.complex64)
    for step in range(64):
        for parameter, gradient in zip(parameters, (true * turn**step).real, strict=True):
            parameter.grad = (gradient + 2 * torch.randn(16, 32)) * (torch.inf if step == 50 else 2 ** (step % 9))
        if step % 3:
            parameters[0].grad = None
        noise.observe(parameters, 8)
    assert noise.scale == pytest.approx(2**2 * 8, rel=0.15)


def test_the_noise_scale_still_follows_the_gradients_if_most_steps_go_unobserved():
    torch.manual_seed(0)
    noise, parameters, true = GradientNoise(), weights(), torch.randn(8, 16, 32)
    noise.rest_steps = 32
    for step in range(400):
        for parameter, gradient in zip(parameters, true, strict=True):
            parameter.grad = gradient + (1 if step < 100 else 2) * torch.randn(16, 32)
        noise.observe(parameters, 8)
    assert noise.scale == pytest.approx(2**2 * 8, rel=0.15)


def descent(kind, items, noise, limit):
    """Return how far steps with so many of 16 items move the weights on a slope, after the first measurements."""
    torch.manual_seed(0)
    optimizer = kind(parameters := weights(), lr=0.01)
    step, scaling = OptimizerStep([optimizer]), Scaling(response_of(optimizer), 16)
    with ExitStack() as stack:
        step.install(stack, scales_clipping=True, noises=[scaling.noise])
        for number in range(80):
            step.begin(BatchPart(items, 16, factors=[scaling.next(items, 1, 16)]))
            for parameter in parameters:
                parameter.data *= number > 20
                parameter.grad = 1 + noise / items**0.5 * torch.randn(16, 32)
            torch.nn.utils.clip_grad_norm_(parameters, limit)
            optimizer.step()
    return torch.stack(parameters).mean().item()


@pytest.mark.slow
@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.AdamW, Signs])
@pytest.mark.parametrize(("noise", "limit"), [(0.1, 1), (12, 1), (12, 1e9)])
def test_a_quarter_of_the_batch_descends_as_fast_as_the_whole(kind, noise, limit):
    assert descent(kind, 4, noise, limit) == pytest.approx(descent(kind, 16, noise, limit), rel=0.07)


def scaling_of(response, noise, **more):
    scaling = Scaling(response, 64, **more)
    scaling.noise.scale = noise
    return scaling


def test_one_worker_with_the_whole_batch_keeps_the_scripts_values_exactly():
    assert scaling_of(ADAMW, 1000).next(64, 1, 64) == Factors()


def test_weight_decay_stays_as_strong_as_alone():
    weight = torch.nn.Parameter(torch.ones(1))
    weight.grad, optimizer = torch.zeros(1), torch.optim.AdamW([weight], 0.1, weight_decay=0.5)
    with ExitStack() as stack:
        (step := OptimizerStep([optimizer])).install(stack)
        step.begin(BatchPart(16, 64, factors=[factors := scaling_of(ADAMW, 1e12).next(16, 1, 64)]))
        optimizer.step()
        assert (factors.rate, weight.item()) == pytest.approx((2, 0.95))
        assert optimizer.param_groups[0]["weight_decay"] == 0.5


def test_the_rate_rises_only_as_adam_forgets_the_steps_before_the_others_joined():
    scaling = scaling_of(ADAMW, 1e12, earlier_steps=2000)
    rates = [scaling.next(16, 1, 64).rate for _ in range(5000)]
    assert (rates[0], rates[405], rates[-1]) == pytest.approx((1, 2**0.5, 2), rel=0.05)


@pytest.mark.parametrize(("noise", "rate"), [(0, 1), (64, 1.6), (1e12, 2)])
def test_whole_batches_take_longer_steps_only_as_far_as_they_remove_noise(noise, rate):
    assert scaling_of(OptimizerResponse(), noise).next(64, 2, 256).rate == pytest.approx(rate)


@pytest.mark.parametrize(("joined_at", "lost_steps"), [(6, 0), (40, 1.5), (200, 9.5), (5000, 9.5)])
def test_a_late_workers_warm_up_loses_little_of_a_short_job(joined_at, lost_steps):
    assert sum(1 - shortened_warmup(step / 20, joined_at) for step in range(1, 21)) == pytest.approx(lost_steps)


def test_a_tiny_part_takes_shorter_steps():
    assert scaling_of(OptimizerResponse(), 1e12).next(1, 1, 64).rate == pytest.approx(0.5)


@pytest.mark.slow
@pytest.mark.parametrize(("speeds", "least"), [((1,), 1), ((1, 1, 1), 1), ((1, 0.5, 0.25), 1), ((1, 1, 1, 1), 8)])
def test_the_strides_of_a_fleet_add_up_to_the_recipes_steps(speeds, least):
    fleet = Fleet(steps=200)
    fleet.recipe, before = fleet.recipe.model_copy(update={"averaged": True}), np.concatenate(fleet.world.theta)
    for number, speed in enumerate(speeds):
        fleet.join(f"w{number}", speed, least=least, grain=least)
    fleet.finish()
    assert np.mean(np.concatenate(fleet.world.theta) - before) == pytest.approx(200 * 0.01, rel=0.08)


@pytest.mark.slow
@pytest.mark.parametrize("workers", [2, 4, 8])
def test_trials_of_larger_steps_cost_a_short_job_no_progress(workers):
    fleet = Fleet(steps=64, batch=32, job={"exact_epochs": True})  # Only trials may make a step larger.
    fleet.recipe = fleet.recipe.model_copy(update={"averaged": True})
    for number in range(workers):
        fleet.join(f"w{number}")
    fleet.finish()
    scripts = fleet.scripts.values()
    assert all(max(size for size, _ in script.steps) > 32 / workers for script in scripts)
    assert np.mean([script.progress for script in scripts]) == pytest.approx(64, rel=0.02)


def test_a_named_merge_rule_keeps_the_fixed_factors():
    assert not parse_spec({"merge": {"matrix": "radial"}}).measures_rates
    assert RunSpec().measures_rates


@pytest.mark.release
async def test_a_real_worker_scales_its_steps_and_the_merges_replay(run_url, run_name, monkeypatch, tmp_path):
    def train(url):
        model, random = torch.nn.ParameterList([torch.zeros(512) for _ in range(8)]), torch.Generator()
        optimizer, lengths = Signs(model.parameters(), 0.01), []
        random.manual_seed(0)
        with anabranch.join(url, model, optimizer) as session:
            for _ in anabranch.Job(session, DataLoader(range(160), 1), epochs=1, accumulation=4).steps():
                for parameter in model:
                    parameter.grad = torch.randn(512, generator=random)
                before = model[0][0].item()
                optimizer.step()
                lengths.append(abs(before - model[0][0].item()))
                session.step(1)
        return lengths

    give_every_worker(monkeypatch, part=1)
    monkeypatch.setattr("anabranch.engines.optimizer.response.MAX_BIAS", 2)  # Only signs show the rate so plainly.
    spec = spec_of(run_name, merge={"matrix": "auto"})
    async with bench(run_url, spec, directory=tmp_path, archive_mb=10) as run:
        lengths = await asyncio.to_thread(train, run.url)
        assert run.state.job.recipe.averaged
    assert np.median(lengths) == pytest.approx(0.01 * 4**0.5 / 4, rel=0.07), "four steps stand for one"
    assert replay_merges(tmp_path).difference is None


@pytest.mark.slow
@pytest.mark.parametrize(("averaged", "share"), [(True, 0.75), (False, 0.9)])
def test_averaged_updates_count_by_their_tokens(averaged, share):
    def train(script, row, positions, *_):
        script.model[0].weight.data[row] += 0.01
        return positions.size, 1.0

    fleet = Fleet(steps=100)
    fleet.recipe, before = fleet.recipe.model_copy(update={"averaged": averaged}), np.concatenate(fleet.world.theta)
    for row, (name, speed) in enumerate({"fast": 3, "slow": 1}.items()):
        fleet.join(name, speed, least=2, grain=2)
        fleet.world.sharing[name].train = partial(train, fleet.scripts[name], row)
        fleet.world.sharing[name].chooser.boosts = False
    fleet.finish()
    moved = np.concatenate(fleet.world.theta) - before
    assert 2 * moved.max() / moved.sum() == pytest.approx(share, abs=0.04)


def test_an_averaged_merge_does_not_lengthen_updates_that_disagree():
    [fragment], deltas = layout_for(RunSpec(), [("bias", [64])]).fragments, list(np.eye(4, 64, dtype=np.float32))
    merge = partial(next_version, merger_for(RunSpec()), fragment, VersionData(0 * deltas[0]), deltas, [1] * 4)
    assert [merge(broadcast="fp32", averaged=on).theta[0] for on in (True, False)] == [-0.25, -0.5]
    assert merge(broadcast="fp32", averaged=True, share=0.5).theta[0] == -0.125


def test_the_sampled_positions_outlive_their_upload(monkeypatch):
    """MPS reads them only when it gets to the copy."""
    uploaded = []
    monkeypatch.setattr(
        "anabranch.engines.optimizer.gradient_noise.upload",
        lambda host, _: uploaded.append(weakref.ref(host)) or host.clone(),
    )
    weights, noise = [torch.nn.Parameter(torch.ones(9)) for _ in range(3)], GradientNoise()
    sum(weights).sum().backward()
    for alive in (3, 3, 0):  # The third step has waited for the first two.
        noise.observe(weights, 1)
        assert sum(one() is not None for one in uploaded) == alive
