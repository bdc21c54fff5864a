"""Keeps the weights that a finished job's late workers need besides its final model.

A script's own averages are blobs that a worker has uploaded, and that facts refer to (`job_worker/result.py`).
They expire on the server, so the job's folder gets a copy.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from anabranch.errors import BlobMissing, MalformedMessage, PayloadError
from anabranch.host.run_setup.run_directory import RunDirectory
from anabranch.orchestrator.core.state import State
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.protocol.keys import SYNCHRONIZER
from anabranch.queue.protocol.messages import STATE_LIMIT, Claim, pack, read_claims, unpack

FOLDER = "averages"  # with one file per blob, and one that lists the blobs of each average
TTL_S = 3600.0
MAX_AVERAGES = 8  # of one job
MAX_BYTES_PER_PARAMETER = 32  # of one average
_LISTING = ".claims"


def _references(state: State) -> Iterator[Claim]:
    """Yield the listing of each average that the job's facts name."""
    if state.job is None:
        return
    for page in state.job.facts:
        for key, data in page.items():
            if key.startswith("average"):
                with suppress(MalformedMessage, ValueError, IndexError):
                    value = unpack(data)
                    yield Claim.model_validate(value[0] if isinstance(value, list) else value)


async def _parts(blobs: RedisBlobs, listing: Claim) -> list[Claim]:
    return [*read_claims(bytes(await blobs.get(listing, STATE_LIMIT)), "a model's fragments"), listing]


async def save(blobs: RedisBlobs, state: State, folder: Path) -> None:
    """Copy the averages that the job's `folder` lacks. Raises `UsageError` on a full disk."""
    for listing in list(_references(state))[:MAX_AVERAGES]:
        if not (folder / FOLDER / (listing.id + _LISTING)).exists():
            with suppress(BlobMissing, PayloadError, MalformedMessage):  # A script that needs it gets an error.
                await _save_average(blobs, state, listing, folder / FOLDER)


async def _save_average(blobs: RedisBlobs, state: State, listing: Claim, folder: Path) -> None:
    claims = await _parts(blobs, listing)
    files = RunDirectory(folder)
    if sum(claim.bytes for claim in claims) > MAX_BYTES_PER_PARAMETER * sum(state.sizes) + STATE_LIMIT:
        return
    if any(claim.owner == SYNCHRONIZER for claim in claims):  # `restore` must never give the run's model a TTL.
        return
    for claim in claims:
        data = await blobs.get(claim, max(4 * max(state.sizes), STATE_LIMIT))
        await asyncio.to_thread(files.write_bytes, claim.id, bytes(data))
    files.write_bytes(listing.id + _LISTING, pack([claim.model_dump() for claim in claims]))


async def restore(blobs: RedisBlobs, folder: Path) -> None:
    """Make sure that the server has the saved averages for some time."""
    for listing in (folder / FOLDER).glob(f"*{_LISTING}"):
        for claim in read_claims(listing.read_bytes(), str(listing)):
            if not await blobs.refresh(claim, TTL_S):
                data = await asyncio.to_thread(listing.with_name(claim.id).read_bytes)
                await blobs.put_again(claim, memoryview(data), TTL_S)


async def keep_best(blobs: RedisBlobs, state: State) -> None:
    """Keep the best model from expiring. A leader uploads it only once."""
    listing = state.job_end.best_claim
    if listing is not None:
        for claim in await _parts(blobs, listing):
            await blobs.refresh(claim, TTL_S)
