"""A worker evaluates the global weights, and then trains on as if it had not."""

import asyncio

import pytest
import torch

from anabranch.workers.session import Session
from anabranch.workers.session.checkpoint_evaluation import Measures
from tests.support.harness import bench, shipped_spec
from tests.support.wait import wait_until


@pytest.mark.parametrize("fails", [False, True])
async def test_the_workers_own_state_survives_an_evaluation(run_url, run_name, fails):
    model, seen = torch.nn.BatchNorm1d(4), []

    def loss():
        seen.append((model.weight.tolist(), model.running_mean.tolist(), torch.rand(1)))
        if fails:
            raise OSError("patients.csv")
        return 1.5

    async with bench(run_url, shipped_spec(run_name)) as run:
        session = await asyncio.to_thread(Session(run.url, model, name="a", measures=Measures(loss)).start)
        try:
            model.weight.data += 2
            model.running_mean += 5
            random = torch.get_rng_state()
            await run.command("checkpoint")
            await wait_until(lambda: session.poll(0) or seen, "the worker evaluates")
            assert seen[0][:2] == ([1.0] * 4, [0.0] * 4)
            assert (model.weight.tolist(), model.running_mean.tolist()) == ([3.0] * 4, [5.0] * 4)
            assert torch.equal(random, torch.get_rng_state())
            reason = (
                "a no longer evaluates checkpoints: OSError; see its log" if fails else "held-out loss 1.5000 at 0"
            )
            await wait_until(
                lambda: any(reason in event["reason"] for event in run.synchronizer.event_log.recent), reason
            )
        finally:
            await asyncio.to_thread(session.close, drain_s=1)
