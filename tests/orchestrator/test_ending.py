"""A synchronizer ends when it is asked to, whatever its tasks are doing."""

import asyncio
from contextlib import suppress

from anabranch.orchestrator.model.backend import LocalBackend
from tests.support.harness import bench, make_spec


async def test_an_upload_that_fails_while_it_is_cancelled_is_not_retried(run_url, run_name, monkeypatch):
    """A task group reports its child's error instead of its own cancellation, as when the server's disk is full."""
    merging, attempts = asyncio.Event(), []

    async def merge(*_):
        attempts.append(True)
        if merging.is_set():
            return "a retry, which a full disk would repeat forever"
        merging.set()
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        raise ConnectionError("the upload failed")

    monkeypatch.setattr(LocalBackend, "merge", merge)
    async with bench(run_url, make_spec(run_name, rounds={"fragments": 1})) as run:
        run.add("steady")
        await merging.wait()
    assert len(attempts) == 1
