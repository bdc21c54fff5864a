"""Promise 15: where other processes merge, a run goes on when they or the leader die, and loses nothing.

What members do follows a script, so the bits at the end say whether the model holds each contribution that counts as
merged, exactly once.
"""

from __future__ import annotations

import asyncio
import shutil

from anabranch.orchestrator.web.answers import current_status
from tests.support.faults.lives import mergers, merges_again, scripted_training, shared_out
from tests.support.harness import bench, make_spec
from tests.support.wait import wait_until


def said(run):
    """What is wrong, as the page has it."""
    return [finding["kind"] for finding in current_status(run.synchronizer)["findings"]]


async def test_a_run_goes_on_when_mergers_are_killed(server_factory, run_name, tmp_path):
    url = f"{server_factory().url}?run={run_name}"
    async with scripted_training(url, run_name, tmp_path) as run:
        with mergers(url, "one", "two") as there:
            await shared_out(run, 2)
            there["one"].kill()
            await merges_again(run)
            await wait_until(lambda: "lost merger" in said(run), "its silence is reported")
            await shared_out(run, 1)
        await merges_again(run)
        assert all(version.is_here for version in run.synchronizer.global_model.versions)


async def test_the_stored_run_continues_when_a_newer_copy_died_with_its_merger(server_factory, run_name, tmp_path):
    """The server comes back with an earlier state, and there is no checkpoint."""
    server = server_factory(appendfsync="always")
    url, data, earlier = f"{server.url}?run={run_name}", server.options.directory, tmp_path / "earlier"
    async with bench(url, make_spec(run_name)) as run:
        run.add("w")
        await run.reach(1)
        await run.settle()
        shutil.copytree(data, earlier)
        versions, timeline = run.versions(), run.state.timeline
        with mergers(url, "one"):
            await run.command("resume")
            await run.reach(max(versions) + 1)
            await shared_out(run, 1)
            await run.settle()
        await asyncio.to_thread(server.kill)
        shutil.rmtree(data)
        earlier.rename(data)
        await asyncio.to_thread(server.start)
        await wait_until(lambda: run.synchronizer.has_stored and run.state.timeline != timeline, "it continues")
        assert run.versions() == versions
        await run.command("resume")
        await run.reach(max(versions) + 1)
