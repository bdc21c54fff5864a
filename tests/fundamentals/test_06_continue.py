"""A run that was stopped goes on when it is started again; tests/promises has what kills leave."""

from __future__ import annotations

from pathlib import Path

from anabranch.workers.member.synthetic import Pace
from tests.support.harness import bench, make_spec
from tests.support.wait import wait_until


async def test_a_stopped_run_goes_on_when_it_is_started_again(run_url: str, run_name: str, tmp_path: Path) -> None:
    spec = make_spec(run_name)
    async with bench(run_url, spec, directory=tmp_path) as run:
        run.add("first", Pace(step_s=0.003))
        await run.reach(1)
        await run.command("stop")
        await wait_until(run.synchronizer.stopped.is_set, "the run has stopped")
        await wait_until(run.tasks["first"].done, "the worker has left by itself")
        versions = run.versions()
    async with bench(run_url, spec, directory=tmp_path) as again:
        again.add("first", Pace(step_s=0.003))
        await again.reach(max(versions) + 1)
