"""Serves an earlier job again, as a run of its own, to a script that passes through that stage.

The script then gets what a late worker gets: the final or best model, the evaluations and the average. Nothing in
the job's folder changes.
"""

from __future__ import annotations

import asyncio
import logging
import time
from contextvars import ContextVar
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from anabranch.checkpoints.lookup import location_of
from anabranch.errors import CheckpointError
from anabranch.host.scheduler import averages
from anabranch.host.scheduler.records import STATE
from anabranch.orchestrator.options import LeadOptions
from anabranch.orchestrator.storage.checkpoints import Checkpoints, Restored, RunCopy
from anabranch.orchestrator.synchronizer import Synchronizer
from anabranch.queue.client.runs import remove_run
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.protocol.keys import Keys

if TYPE_CHECKING:
    from redis.asyncio import Redis

KEEP_SERVED_S = 5.0  # for which an earlier job without workers stays on the server

_is_earlier = ContextVar("is_earlier", default=False)


def run_name(run: str, number: int) -> str:
    """Return the name under which an earlier job is served."""
    return f"{run[:48]}.job{number}"


def _should_log(record: logging.LogRecord) -> bool:
    """Loading an earlier job would look like the recovery of a lost run."""
    return not _is_earlier.get() or record.levelno >= logging.ERROR


class _ReadOnlyCheckpoints(Checkpoints):
    """An earlier job's checkpoints, which are only read."""

    def __init__(self, folder: Path, run: str, served_as: str) -> None:
        super().__init__(location_of(folder), 1, folder, run)
        self._folder = folder
        self._served_as = served_as

    async def newest(self) -> Restored:
        copy = await super().newest()
        if copy is None:
            raise CheckpointError(f"{self._folder} has no checkpoint")
        self.latest = copy.location
        spec = {**copy.manifest["spec"], "name": self._served_as}
        manifest = {**copy.manifest, "run": self._served_as, "spec": spec}
        return replace(copy, manifest=manifest, state=(self._folder / STATE).read_bytes())

    async def write(self, run_copy: RunCopy) -> str:
        return self.latest or ""

    async def score(self, tokens: int, loss: float | None, score: float | None = None) -> None:
        """The ranking is final."""


class EarlierJob:
    """A finished job that is served again, by a synchronizer that starts at once. Scripts join when it `is_ready`."""

    def __init__(self, redis: Redis, url: RunUrl, folder: Path, number: int) -> None:
        self.run = run_name(url.run, number)
        self._redis = redis
        self._folder = folder
        self.synchronizer = Synchronizer(replace(url, run=self.run), options=LeadOptions(page=None, stay=True))
        self.synchronizer.checkpoints = _ReadOnlyCheckpoints(folder, url.run, self.run)
        self.failure = ""
        self._task = asyncio.create_task(self._serve(), name=f"serve job {number}")

    @property
    def is_ready(self) -> bool:
        return self.synchronizer.has_stored and not self.failure

    async def _serve(self) -> None:
        _is_earlier.set(True)
        logging.getLogger("anabranch.synchronizer").addFilter(_should_log)
        try:
            await remove_run(self._redis, Keys(self.run))
            await averages.restore(RedisBlobs(self._redis, Keys(self.run)), self._folder)
            await self.synchronizer.run()
        except Exception as error:  # The current job goes on, and the script is told.
            self.failure = str(error) or type(error).__name__

    async def end(self) -> None:
        """Stop serving, and remove the run from the server."""
        self.synchronizer.end()
        await self._task
        await remove_run(self._redis, Keys(self.run))


class EarlierJobs:
    """The finished jobs that the host serves again. The dispatcher starts them, and the host's loop ends them."""

    def __init__(self, redis: Redis, url: RunUrl) -> None:
        self.served: dict[int, EarlierJob] = {}  # by number
        self._redis = redis
        self._url = url
        self._used_at: dict[int, float] = {}  # when each last had a worker, or expected one

    def serve(self, number: int, folder: Path) -> EarlierJob:
        """Return a served job, which starts to load if it is new."""
        if number not in self.served:
            self.served[number] = EarlierJob(self._redis, self._url, folder, number)
        self._used_at[number] = time.monotonic()
        return self.served[number]

    def mark_used(self, number: int, now: float) -> None:
        """Keep serving a job. Any other number, such as the current job's, is ignored."""
        if number in self.served:
            self._used_at[number] = now

    def mark_those_with_members(self, now: float) -> None:
        """Keep serving the jobs that have a live member."""
        for number, job in self.served.items():
            core = job.synchronizer.core
            if core is not None and any(member.live for member in core.state.members.values()):
                self._used_at[number] = now

    async def end_unused(self) -> None:
        """Stop serving the jobs that nobody has needed for `KEEP_SERVED_S`."""
        now = time.monotonic()
        unused = [number for number, used_at in self._used_at.items() if now - used_at > KEEP_SERVED_S]
        for number in unused:
            del self._used_at[number]
            await self.served.pop(number).end()

    async def end_all(self) -> None:
        await asyncio.gather(*(job.end() for job in self.served.values()))
