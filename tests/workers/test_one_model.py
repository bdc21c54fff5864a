"""In a real run, workers train one model: what they share, who is refused, and what is not a contribution."""

import asyncio
import copy

import numpy as np
import pytest
import torch
from torch import nn

import anabranch
from anabranch.errors import LayoutMismatch
from anabranch.workers.member.versions.initial_model import InitialUpload
from anabranch.workers.model import selection
from anabranch.workers.session import Session
from tests.support.harness import bench
from tests.support.training.sessions import joined, run_model, spec_of, tiny
from tests.support.wait import wait_until


def partly_frozen(seed):
    (model := tiny(seed))[0].requires_grad_(False)
    return model


def train(session, model, *optimizers, steps=1, scale=1.0):
    for _ in range(steps):
        (scale * model(torch.ones(4))).sum().backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        session.step(8)


async def leave(session, run, number=1):
    await asyncio.to_thread(session.close)
    await wait_until(lambda: len(run.event_log("closed")) >= number, "the worker has left")


async def test_frozen_declared_and_outside_parameters_reach_the_next_worker(run_url, run_name, monkeypatch, caplog):
    monkeypatch.setattr(selection, "MAX_SHARED", 8)
    parts = []
    async with bench(run_url, spec_of(run_name)) as run:
        for seed in (1, 2):
            model, scale = partly_frozen(seed), nn.Parameter(torch.rand(1))
            model.random = nn.Parameter(torch.randn(8), requires_grad=False)
            optimizers = [torch.optim.SGD(model.parameters(), 0.1), torch.optim.SGD([scale], 0.1)]
            before = copy.deepcopy([model.random, model[0].weight, scale])
            async with joined(run, f"w{seed}", model, optimizer=optimizers, also_sync=model[0]) as session:
                model[0].requires_grad_(True)
                train(session, model, *optimizers, steps=3 * (seed == 1), scale=scale)
                await leave(session, run, seed)
            parts.append([model.random, model[0].weight, scale])
            kept = [torch.allclose(*pair, rtol=1e-4) for pair in zip(before, parts[-1], strict=True)]
            assert kept == [seed == 1, False, False]
    torch.testing.assert_close(parts[0], parts[1])
    assert "the frozen tensor 'random' has other values, and takes the run's" in caplog.text


async def test_another_base_model_is_refused_unless_that_is_allowed(run_url, run_name, monkeypatch):
    monkeypatch.setattr(selection, "MAX_SHARED", 0)
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "first", partly_frozen(1)):
        with pytest.raises(LayoutMismatch, match=r"the frozen tensor '0\.weight' has other values"):
            await asyncio.to_thread(anabranch.join, run.url, partly_frozen(2))
        async with joined(run, "second", partly_frozen(2), allow_differences=True) as session:
            assert not session.stopped


async def test_a_member_that_waited_for_the_first_worker_follows_its_selection(run_url, run_name, monkeypatch):
    send, model = InitialUpload.offer, tiny()
    optimizer = torch.optim.SGD([*model.parameters(), nn.Parameter(torch.ones(1))])
    async with bench(run_url, spec_of(run_name)) as run:

        async def send_later(*arguments):
            await wait_until(lambda: len(run.state.members) == 2, "both have registered")
            await send(*arguments)

        monkeypatch.setattr(InitialUpload, "offer", send_later)
        evaluator = Session(run.url, tiny(), role="evaluator", can_init=False)
        waiting = asyncio.create_task(asyncio.to_thread(evaluator.start))
        async with joined(run, "w", model, optimizer=optimizer) as session:
            await waiting
            await asyncio.to_thread(evaluator.close)
            assert evaluator.layout == session.layout


@pytest.mark.parametrize("steps_after", [0, 1], ids=["before leaving", "between steps"])
async def test_loaded_weights_are_not_a_contribution(run_url, run_name, caplog, steps_after):
    model = tiny()
    optimizer, other = torch.optim.SGD(model.parameters(), 1e-3), {n: t + 9 for n, t in model.state_dict().items()}
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "w", model, optimizer=optimizer) as session:
        train(session, model, optimizer, steps=3)
        model.load_state_dict(other)
        train(session, model, optimizer, steps=steps_after)
        await leave(session, run)
        assert max(np.abs(array).max() for array in run_model(run).values()) < 1
    assert "the model's weights were replaced" in caplog.text
