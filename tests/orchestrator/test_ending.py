"""A synchronizer ends when it is asked to, whatever its tasks are doing."""

import asyncio
from contextlib import suppress

from anabranch.checkpoints.reading import read_checkpoint
from anabranch.orchestrator.model.backend import LocalBackend
from anabranch.orchestrator.model.global_model import GlobalModel
from anabranch.orchestrator.storage.checkpoints import Checkpoints
from tests.support.harness import bench, make_spec
from tests.support.wait import PATIENCE_S, wait_until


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


async def test_a_round_that_closes_during_the_last_checkpoint_is_left_to_the_next_leader(
    run_url, run_name, tmp_path, monkeypatch
):
    fetching, saving, merges = asyncio.Event(), asyncio.Event(), []
    fetch, merge, write = GlobalModel.fetch, GlobalModel.merge, Checkpoints.write

    async def late_fetch(self, offer):
        fetching.set()
        await saving.wait()
        return await fetch(self, offer)

    async def counted_merge(self, order):
        merges.append(order.round)
        return await merge(self, order)

    async def slow_write(self, snapshot):
        saving.set()
        await wait_until(lambda: all(one.closed for one in run.state.rounds.values()), "the round closes")
        return await write(self, snapshot)

    monkeypatch.setattr(GlobalModel, "fetch", late_fetch)
    monkeypatch.setattr(GlobalModel, "merge", counted_merge)
    monkeypatch.setattr(Checkpoints, "write", slow_write)
    spec = make_spec(run_name, rounds={"fragments": 1, "deadline_min_s": PATIENCE_S})
    async with bench(run_url, spec, directory=tmp_path, drain_s=PATIENCE_S) as run:
        run.add("steady")
        await fetching.wait()
    assert [one.stage for one in run.state.rounds.values()] == ["merging"]
    assert not merges
    assert read_checkpoint(tmp_path).manifest["versions"] == run.versions() == [0]

    monkeypatch.undo()
    async with bench(run_url, spec, directory=tmp_path) as successor:
        await successor.reach(1)  # No worker is left, so this merges the same contribution.
