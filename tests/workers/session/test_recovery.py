"""A job's worker goes back after a setback, and gives up if its weights keep becoming non-finite."""

import asyncio
import math

import pytest
import torch
from torch.utils.data import DataLoader

import anabranch
from anabranch.errors import UsageError
from anabranch.queue.protocol.messages import JobRecipe, JobStatus
from anabranch.workers.session.boundary import Recovery
from tests.support.harness import bench
from tests.support.training.sessions import spec_of
from tests.support.wait import wait_until_sync


def status(step=0, setbacks=0):
    return JobStatus(recipe=JobRecipe(steps=9999, batch=1), done=step, setbacks=setbacks)


def test_only_a_new_setback_counts():
    recovery = Recovery()
    assert [recovery.must_go_back(status(setbacks=count)) for count in (1, 1, 2, 2)] == [False, False, True, False]


def test_only_frequent_divergences_end_a_worker():
    recovery = Recovery()
    for step in (0, 1000, 2000, 3000, 4000, 4010, 4020, 4030):
        recovery.count_divergence(status(step))
    with pytest.raises(UsageError, match="has diverged"):
        recovery.count_divergence(status(4040))


def train(url, gradient, after_step):
    model = torch.nn.ParameterList([torch.zeros(32) for _ in range(8)])
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    with anabranch.join(url, model, optimizer) as session:
        for _ in anabranch.Job(session, DataLoader(range(400), 1), epochs=1).steps():
            for parameter in model:
                parameter.grad = torch.full_like(parameter, gradient)
            optimizer.step()
            session.step(1)
            after_step(session, optimizer.state[model[0]]["momentum_buffer"][0].item())


@pytest.mark.slow
async def test_a_job_whose_gradients_are_not_finite_raises_an_error(run_url, run_name):
    async with bench(run_url, spec_of(run_name)) as run:
        with pytest.raises(UsageError, match="has diverged"):
            await asyncio.to_thread(train, run.url, math.nan, lambda *_: None)
        assert run.state.job.stage != "trained"


@pytest.mark.slow
async def test_a_setback_clears_the_momentum_once_and_the_job_finishes(run_url, run_name):
    momenta = []

    def after_step(session, momentum):
        momenta.append(momentum)
        if len(momenta) == 20:
            run.state.job.stability.stride.set_back()
        # The host announces the setback with the next progress, and a fast machine would finish the job before that.
        if len(momenta) == 21:
            wait_until_sync(lambda: session._membership.client.job.setbacks, "the worker hears of the setback")

    async with bench(run_url, spec_of(run_name, merge={"matrix": "auto"})) as run:
        await asyncio.to_thread(train, run.url, 1.0, after_step)
        assert run.state.job.stage == "trained"
    assert momenta.count(1.0) == 2
