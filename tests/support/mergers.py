"""Runs mergers beside a synchronizer."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

from anabranch.orchestrator.model.remote.process import MergerProcess
from tests.support.wait import wait_until


@asynccontextmanager
async def merging(url, *names):
    """These take part, until the block ends."""
    ending, processes = asyncio.Event(), [MergerProcess(url, name) for name in names]
    tasks = [asyncio.create_task(process.run(ending)) for process in processes]
    try:
        yield processes
    finally:
        ending.set()
        await asyncio.gather(*tasks)


def here(versions):
    return [version.is_here for version in versions]


async def all_elsewhere(run):
    model = run.synchronizer.global_model
    await wait_until(lambda: model.versions and not any(here(model.versions)), "others have the tensors")
