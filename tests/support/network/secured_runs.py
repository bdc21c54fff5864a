"""A run as `up` brings it up for others to join, and who is invited to it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from redis.asyncio import Redis

from anabranch.admin.invitations import invite
from anabranch.host.up import Up, bring_up
from anabranch.orchestrator.options import MEMORY, LeadOptions, PageOptions
from anabranch.queue.client.connection import connect
from anabranch.queue.client.url import RunUrl
from anabranch.workers.member.synthetic import Pace, SyntheticWorker
from benchmarks.common.ports import reserved_port
from tests.support.harness import make_spec
from tests.support.wait import wait_until


@asynccontextmanager
async def open_run(
    directory: Path, *, tls: bool = False, page: bool = False, payloads: str = MEMORY, **sections: Any
) -> AsyncIterator[Up]:
    """With a second server for payloads, as `up` has by default."""
    options = LeadOptions(page=PageOptions() if page else None, payloads=payloads)
    port = None if (directory / "port").exists() else reserved_port()  # A restart must find it still free.
    async with bring_up(directory, make_spec("run", **sections), "run", options, port=port, tls=tls) as running:
        await wait_until(lambda: running.synchronizer.has_stored, "it leads")
        yield running


async def invited(url: RunUrl, name: str, lasts_s: float | None = None) -> RunUrl:
    """What that member joins with."""
    invitation, password, notes = await invite(url, name, lasts_s)
    assert not notes
    return url.with_user(invitation.user, password)


@asynccontextmanager
async def connected(url: RunUrl) -> AsyncIterator[Redis]:
    redis = connect(url, name="test")
    try:
        yield redis
    finally:
        await redis.aclose()


@asynccontextmanager
async def training(url: RunUrl, name: str) -> AsyncIterator[tuple[SyntheticWorker, asyncio.Task[None]]]:
    """A worker that has joined, and its task."""
    worker = SyntheticWorker(url, name, Pace(step_s=0.005))
    task = asyncio.create_task(worker.run(), name=f"worker {name}")
    try:
        await wait_until(lambda: task.done() or worker.ready.is_set(), f"{name} has the model")
        yield worker, task
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
