"""The synchronizer is named as the bottleneck only if it is one."""

import asyncio

import pytest

from anabranch.admin.operate import status
from anabranch.orchestrator.core.rounds.grace import RoundTimes
from anabranch.orchestrator.model.backend import LocalBackend
from anabranch.orchestrator.reporting.bottleneck import Bottleneck
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.spec import parse_spec
from anabranch.workers.member.synthetic import Pace
from tests.support.core.bench import Bench
from tests.support.harness import bench, shipped_spec
from tests.support.wait import wait_until


@pytest.mark.parametrize(
    ("steps", "adaptive", "step_s", "quorum_s", "times", "expected"),
    [
        (48, True, 0.25, 0.3, (2.0, 0.1), "the synchronizer's CPU forces H up to 48"),
        (8, False, 0.25, 0.3, (0.5, 1.5), "the server stretches a cycle to at least 32 steps (H = 8)"),
        pytest.param(48, False, 0.25, 0.3, (2.0, 0.1), None, id="the user chose a large H"),
        pytest.param(8, True, 1.0, 0.3, (0.5, 0.1), None, id="it keeps up"),
        pytest.param(24, True, 0.005, 0.01, (0.02, 0.01), None, id="a small model"),
        pytest.param(8, False, 0.25, 9.0, (0.6, 0.1), None, id="slow links"),
        pytest.param(256, True, 0.25, 0.3, (0.6, 0.1), None, id="H was raised for pushing workers"),
    ],
)
def test_the_cause(steps, adaptive, step_s, quorum_s, times, expected):
    run = Bench(parse_spec({"rounds": {"inner_steps": steps, "adaptive": adaptive}}), sizes=[10] * 8)
    run.worker("a")
    run.state.averages, bottleneck = RoundTimes(step_s, quorum_s, sum(times)), Bottleneck()
    for fragment in range(8):
        assert bottleneck.finding(run.state) is None
        bottleneck.committed(fragment, *times)
        bottleneck.committed(fragment, 0.0, 60.0)  # an outage
    found = bottleneck.finding(run.state)
    assert (found and found.says.partition(":")[0]) == expected


@pytest.mark.parametrize(
    ("owner", "method", "kind"), [(LocalBackend, "merge", "slow merging"), (RedisBlobs, "put", "slow storage")]
)
async def test_status_names_it(run_url, run_name, monkeypatch, owner, method, kind):
    original = getattr(owner, method)

    async def slowly(*arguments):
        await asyncio.sleep(0.15)
        return await original(*arguments)

    async def named():
        return kind in [finding["kind"] for finding in (await status(run.url))["findings"]]

    async with bench(run_url, shipped_spec(run_name)) as run:
        run.add("a", Pace(step_s=0.005))
        await run.reach(1)
        monkeypatch.setattr(owner, method, slowly)
        await wait_until(named, f"status reports {kind}", poll_s=0.2)
