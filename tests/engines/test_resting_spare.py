"""A spare that has downloaded nothing gets the run's weights before its script continues, even without a recall."""

import asyncio

import pytest
import torch
from torch.utils.data import DataLoader

import anabranch
from anabranch.workers.member.incarnation import Incarnation
from tests.support.harness import bench
from tests.support.training.sessions import equal, parameters, run_model, spec_of, tiny
from tests.support.wait import wait_until_sync

STEPS = 400


@pytest.fixture
def resting(monkeypatch):
    """The incarnations in this set hear that they are deferred spares."""
    numbers = set()
    on_call = Incarnation._on_call

    def deferring(incarnation, call):
        on_call(incarnation, call.model_copy(update={"deferred": list(numbers)}))

    monkeypatch.setattr(Incarnation, "_on_call", deferring)
    monkeypatch.setattr(Incarnation, "_trains_a_script", property(lambda one: one.number not in numbers))
    return numbers


def loader():
    return DataLoader(torch.ones(8, 4), 4)


def train(url, steps):
    model = tiny()
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    with anabranch.join(url, model, optimizer) as session:
        job = anabranch.Job(session, loader(), steps=STEPS)
        for number, [inputs] in enumerate(job.steps()):
            (model(inputs) - 1).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            session.step(len(inputs))
            if number % 10 == 5:
                job._worker.evaluation.begin(job.step, ranked=False)
            if number == steps:
                return session._client.vitals.capacity.times
    return None


@pytest.mark.parametrize("occasion", ["step", "evaluation", "end"])
async def test_its_script_never_sees_old_weights(run_url, run_name, resting, occasion):
    def spare():
        model = tiny()
        with anabranch.join(run.url, model, torch.optim.SGD(model.parameters(), 0.01)) as session:
            worker = anabranch.Job(session, loader(), steps=STEPS)._worker
            client = worker._rank_zero.client
            incarnation = session._client.current
            wait_until_sync(
                lambda: client._controls.await_data(True) and incarnation.has_model, "the run has a model"
            )
            resting.add(incarnation.number)
            times = train(run.url, 15)
            assert times.pauses == 1
            wait_until_sync(lambda: incarnation.has_rested, "the spare has left out a version")
            missed = incarnation.announced_versions
            if occasion == "evaluation":
                worker.evaluation.begin(0, ranked=False)
            elif occasion == "step":
                assert worker.reserve()
            else:
                client.stop("the other script has ended")
                assert not worker.reserve()
            assert all(incarnation.ledger.version(index) >= version for index, version in missed.items())
            if occasion == "end":
                worker.finish()
                assert equal(parameters(model), run_model(run))

    async with bench(run_url, spec_of(run_name, job={"spares": False})) as run:
        await asyncio.to_thread(spare)
