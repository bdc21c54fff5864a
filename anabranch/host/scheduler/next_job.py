"""Replaces the run on the server by the next job's, under the same name, so that URLs and invitations stay valid."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from anabranch.checkpoints import listing
from anabranch.checkpoints.location import open_place
from anabranch.checkpoints.lookup import location_of
from anabranch.errors import CheckpointError, MalformedMessage
from anabranch.host.scheduler import averages, records
from anabranch.host.scheduler.finished_jobs import run_name
from anabranch.host.scheduler.records import JobRecord
from anabranch.orchestrator.synchronizer import Synchronizer
from anabranch.queue.client.runs import clear_run, remove_run, run_names
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.records import RunRecord, read_run
from anabranch.spec import AUTO, RunSpec, parse_stored

if TYPE_CHECKING:
    from redis.asyncio import Redis


async def close(redis: Redis, directory: Path, job: JobRecord, synchronizer: Synchronizer) -> JobRecord:
    """Store everything that the job needs without the server, and return its closed record.

    A failure changes nothing.
    """
    term = synchronizer.term
    checkpoints = synchronizer.checkpoints
    assert checkpoints is not None
    if term is None:
        raise CheckpointError("the synchronizer does not lead the run")
    state = term.core.state
    stored = b""
    if state.initialized:
        await term.checkpoint()
        run_copy = term.run_copy() if checkpoints.failure is None else None
        if run_copy is None:
            raise CheckpointError(f"its final checkpoint cannot be written: {checkpoints.failure or 'it is merging'}")
        stored = run_copy.state
        await averages.save(RedisBlobs(redis, synchronizer.keys), state, records.folder_of(directory, job.number))
    first_spec = parse_stored(job.spec) if job.spec else state.spec
    changes: dict[str, Any] = {
        "state": "finished" if job.state == "finished" else "stopped",
        "spec": _inherited(state.spec, first_spec).model_dump(mode="json"),
        "dropped": list(state.dropped),
        "closed": True,
        "interrupted": job.state == "training" and state.initialized and bool(job.outlines),
    }
    if state.initialized and not job.exported:
        changes["exported"] = "newest"
    closed = job.model_copy(update=changes)
    await asyncio.to_thread(records.write, directory, closed, stored)
    return closed


def _inherited(last: RunSpec, first: RunSpec) -> RunSpec:
    """Keep what an operator has set, but not what the run has chosen for its model and workers."""
    if last.rounds.adaptive and first.rounds.adaptive:
        last = last.paced(first.rounds.inner_steps)
    if first.merge.weighting == AUTO and last.merge.weighting != AUTO:
        return last.changed("merge.weighting", AUTO)
    return last


async def advance(redis: Redis, keys: Keys, directory: Path, closed: JobRecord, following: JobRecord) -> None:
    """Make room for the `following` job while no synchronizer runs. This can be repeated after an interruption."""
    await asyncio.to_thread(records.move_files, directory, closed.number)
    following.spec = closed.spec
    following.dropped = closed.dropped
    await _begin_run(redis, keys, following)
    await asyncio.to_thread(records.write, directory, following)
    await asyncio.to_thread(_bring_checkpoints, directory, following)


def _bring_checkpoints(directory: Path, job: JobRecord) -> None:
    """Copy the best and the last checkpoint of the interrupted job. The synchronizer restores the last."""
    if not job.awaits_checkpoints:
        return
    folder = records.folder_of(directory, job.continues)
    target = open_place(location_of(directory))
    try:
        source = open_place(location_of(folder))
        kept = listing.listed(source)
        for checkpoint in kept:
            if checkpoint is kept[-1]:
                listing.copy(source, checkpoint, target, (folder / records.STATE).read_bytes())
            elif checkpoint.best:
                listing.copy(source, checkpoint, target, None)
    except OSError as error:
        raise CheckpointError(
            f"the checkpoints of job {job.continues} could not be copied to {target.where}: {error}. Nothing is "
            "lost: fix that and start `up` again"
        ) from None
    job.awaits_checkpoints = False
    records.write(directory, job)


def has_checkpoint(directory: Path, number: int) -> bool:
    """Whether an earlier job has a checkpoint from which it can continue."""
    with suppress(OSError):
        return bool(listing.listed(open_place(location_of(records.folder_of(directory, number)))))
    return False


async def _begin_run(redis: Redis, keys: Keys, job: JobRecord) -> None:
    spec = parse_stored({**(job.spec or {}), "name": keys.run})
    await clear_run(redis, keys)
    await redis.set(keys.spec, RunRecord(spec, None, job=job.number, dropped=tuple(job.dropped)).pack())


async def recover(redis: Redis, keys: Keys, directory: Path) -> list[JobRecord]:
    """Bring the server into line with the run directory before the synchronizer starts, and return the jobs."""
    jobs = await asyncio.to_thread(records.read_all, directory)
    served = run_name(keys.run, 0).removesuffix("0")
    for run in await run_names(redis, served):
        if run.removeprefix(served).isdecimal():
            await remove_run(redis, Keys(run))
    try:
        record = await read_run(redis, keys)
    except MalformedMessage:  # The synchronizer restores it.
        return jobs or [JobRecord(number=1)]
    on_server = 0 if record is None else record.job
    if not jobs:
        return [JobRecord(number=max(1, on_server))]
    last = jobs[-1]
    current_number = last.number + 1 if last.closed else last.number
    if on_server > current_number:  # The user has removed the current job's summary.
        return [*jobs, JobRecord(number=on_server)]
    if last.closed:
        jobs.append(JobRecord(number=current_number))
        if on_server < current_number:
            await advance(redis, keys, directory, last, jobs[-1])
    elif on_server < current_number and current_number > 1:
        # The server has lost its last writes. Checkpoints restore the rest.
        await _begin_run(redis, keys, last)
    await asyncio.to_thread(_bring_checkpoints, directory, jobs[-1])
    return jobs
