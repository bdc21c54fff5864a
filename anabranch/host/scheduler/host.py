"""The host's loop: it answers scripts, starts the next job, and says when a plain `up` may exit."""

from __future__ import annotations

import asyncio
import json
import logging
import math
import time
from bisect import bisect_left
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from anabranch._util.loops import end_tasks
from anabranch.errors import AnabranchError, UsageError
from anabranch.host.run_setup.run_directory import RunDirectory
from anabranch.host.scheduler import averages, next_job, records
from anabranch.host.scheduler.announcements import Announcements
from anabranch.host.scheduler.assignment import Comparisons, decide
from anabranch.host.scheduler.dispatcher import Dispatcher
from anabranch.host.scheduler.exit_policy import ExitPolicy
from anabranch.host.scheduler.finished_jobs import KEEP_SERVED_S, EarlierJobs
from anabranch.host.scheduler.job_list import JobList
from anabranch.host.scheduler.news import NewsLog
from anabranch.host.scheduler.seeds import Draws
from anabranch.host.scheduler.situation import SituationReader
from anabranch.host.scheduler.tickets import Tickets
from anabranch.host.scheduler.visitors import Visitors
from anabranch.orchestrator.options import LeadOptions
from anabranch.orchestrator.synchronizer import Synchronizer
from anabranch.orchestrator.web.answers import address
from anabranch.queue.client import access
from anabranch.queue.client.connection import connect
from anabranch.queue.client.retries import STALL
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.protocol.host import Notice
from anabranch.queue.protocol.keys import Keys

if TYPE_CHECKING:
    from redis.asyncio import Redis

log = logging.getLogger("anabranch.run")

POLL_INTERVAL_S = 0.1
KEEP_WEIGHTS_S = 600.0  # between two renewals of a finished job's best model
MAX_MACHINES_SHOWN = 50


class Host:
    """Turns the synchronizer's one run into a sequence of jobs, and gives each launched script its job.

    `anabranch up` (`cli/runs.py`) uses it in this order:

    1. It calls `prepare` once the server runs, and before the synchronizer starts.
    2. It stays within `serving` while the synchronizer runs. The status page then calls `status` and `jobs`.
    3. It leaves that block when `done` is set, or at a signal.

    While it serves, `_poll` does all the work, through these parts:

    | part | job |
    | --- | --- |
    | `Visitors` | hears the launched programs and their scripts' requests |
    | `JobList` | keeps the record of each job |
    | `SituationReader` | describes the current job, for `assignment.decide` |
    | `Dispatcher` | carries out those decisions, with `Tickets` and `EarlierJobs` |
    | `ExitPolicy` | decides when nothing is left to wait for |
    """

    # `prepare` sets these.
    _url: RunUrl
    _keys: Keys
    _redis: Redis

    # `serving` sets these.
    _synchronizer: Synchronizer
    _visitors: Visitors
    _announcements: Announcements
    _earlier_jobs: EarlierJobs
    _situation: SituationReader
    _dispatcher: Dispatcher
    _exit_policy: ExitPolicy

    def __init__(self, directory: Path, *, stays: bool, linger_s: float) -> None:
        self.done = asyncio.Event()  # A plain `up` has nothing left to wait for.
        self._directory = directory
        self._stays = stays
        self._linger_s = linger_s
        self._news = NewsLog()
        self._jobs = JobList(directory, self._news)
        self._tickets = Tickets()
        self._draws = Draws()
        self._salt = ""  # chooses the random draws of launched scripts
        self._posted_notice: Notice | None = None
        self._posted_jobs: tuple[int, float] | None = None  # the current job, and when its summary was written
        self._weights_kept_at = -math.inf

    @property
    def job(self) -> int:
        """The current job's number."""
        return self._jobs.current.number if self._jobs.all else 1

    async def prepare(self, url: RunUrl, options: LeadOptions) -> LeadOptions:
        """Recover the jobs after a restart, and return the options for the synchronizer.

        `url` must have the rights of the server's owner.
        """
        self._url = url
        self._keys = Keys(url.run)
        with suppress(UsageError):  # A host with a full disk must still start.
            self._salt = RunDirectory(self._directory).secret("salt")
        async with aclosing(connect(url, name="anabranch-host")) as self._redis:
            self._jobs.all = await next_job.recover(self._redis, self._keys, self._directory)
            for invitation in await access.invited(self._redis, url.run):  # Their stored rules may be outdated.
                await access.renew_rules(self._redis, invitation)
            await self._post_notice()
        return replace(options, stay=True, init=None if self._jobs.has_used_init else options.init)

    @asynccontextmanager
    async def serving(
        self, synchronizer: Synchronizer, on_job_end: Callable[[], None]
    ) -> AsyncIterator[asyncio.Task[None]]:
        """Serve during the block, and yield the loop's task, which ends only for an error that it raises.

        `on_job_end` is called at least once for each job that has ended.
        """
        self._synchronizer = synchronizer
        async with aclosing(connect(self._url, name="anabranch-host")) as self._redis:
            self._create_parts(on_job_end)
            synchronizer.host = self
            announcements = asyncio.create_task(self._announcements.listen(), name="host: hear of machines")
            visits = asyncio.create_task(self._visitors.listen(), name="host: listen")
            loop = asyncio.create_task(self._loop(), name="host")
            try:
                yield loop
            finally:
                await end_tasks(loop, visits, announcements)
                await self._jobs.update_current(synchronizer, write=True)
                with suppress(AnabranchError, *STALL):
                    async with asyncio.timeout(KEEP_SERVED_S):
                        await self._earlier_jobs.end_all()

    def _create_parts(self, on_job_end: Callable[[], None]) -> None:
        self._visitors = Visitors(self._redis, self._keys)
        self._announcements = Announcements(self._redis, self._keys)
        self._earlier_jobs = EarlierJobs(self._redis, self._url)
        self._situation = SituationReader(
            self._synchronizer, self._jobs, self._tickets, stays=self._stays, linger_s=self._linger_s
        )
        self._dispatcher = Dispatcher(
            redis=self._redis,
            keys=self._keys,
            synchronizer=self._synchronizer,
            jobs=self._jobs,
            earlier_jobs=self._earlier_jobs,
            visitors=self._visitors,
            tickets=self._tickets,
            situation=self._situation,
            draws=self._draws,
            news=self._news,
            on_job_end=on_job_end,
        )
        self._exit_policy = ExitPolicy(
            synchronizer=self._synchronizer,
            visitors=self._visitors,
            tickets=self._tickets,
            situation=self._situation,
            news=self._news,
            on_job_end=on_job_end,
            stays=self._stays,
            linger_s=self._linger_s,
        )

    # --- the page -----------------------------------------------------------------------------------------

    @property
    def ends_on_newest(self) -> bool:
        """Whether the current job's scripts keep their last weights, and not the best."""
        job = self._jobs.current
        return bool(job.outlines) and job.exported != "best"

    @property
    def launch_folder(self) -> str:
        """The folder of the launch that has started this host, or ""."""
        return self._announcements.launch_folder

    def status(self) -> dict[str, Any]:
        """Return the host's part of the status page."""
        return {
            "job": self.job,
            "stays": self._stays,
            "revision": self._jobs.revision,
            "machines": self._visitors.shown(MAX_MACHINES_SHOWN),
            "fleet": self._announcements.shown(MAX_MACHINES_SHOWN),
            "script_files": self._announcements.script_files(),
            "launch": self._announcements.heading,
            "ending": self._announcements.ending,
            "speedup": self._jobs.current.speedup if self._jobs.all else None,
        }

    def script_curves(self) -> dict[str, Any]:
        """Return the curves that the script of this host's launch has written for TensorBoard."""
        return self._announcements.script_curves.model_dump()

    def jobs(self) -> list[dict[str, Any]]:
        """Describe the jobs that have begun."""
        begun = [job for job in self._jobs.all if job.closed or job.outlines or job.workers]
        return [job.shown(address(self._synchronizer), current=not job.closed) for job in begun]

    # --- the loop -----------------------------------------------------------------------------------------

    async def _loop(self) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_INTERVAL_S):
                    await self._visitors.changed.wait()
            self._visitors.changed.clear()
            try:
                await self._poll()
            except (AnabranchError, *STALL) as error:  # The synchronizer reports an outage.
                log.debug("the host cannot answer scripts: %s", error)

    async def _poll(self) -> None:
        situation = self._situation.read()
        if situation is None:
            return
        await self._jobs.update_current(self._synchronizer)
        await self._dispatcher.update_tickets()
        self._update_launchers()
        await self._post_notice(set(self._visitors.launchers), has_workers=situation.busy)
        await self._post_jobs()
        await self._answer_scripts()
        await self._earlier_jobs.end_unused()
        await self._keep_weights()
        if self._exit_policy.should_exit() and not self._announcements.awaits_ending:
            self.done.set()

    async def _answer_scripts(self) -> None:
        for visitor in self._visitors.asking():
            request = visitor.request
            if visitor.comparisons is None:
                visitor.comparisons = Comparisons(request)
                await asyncio.to_thread(visitor.comparisons.prepare, list(self._jobs.all))
            situation = self._situation.read()  # The previous answer may have changed it.
            if situation is not None:
                decision = decide(request, self._jobs.all, situation, visitor.comparisons)
                await self._dispatcher.carry_out(visitor, decision)

    def _update_launchers(self) -> None:
        """Set the state that the page shows for each launched program."""
        core = self._synchronizer.core
        live_names = []
        if core is not None:
            live_names = sorted(member.name for member in core.state.members.values() if member.live)
        expected = {ticket.launch for ticket in self._tickets.all}
        asking = {visitor.visit.launch for visitor in self._visitors.asking()}
        for launch, launcher in self._visitors.launchers.items():
            if launch in asking:
                continue
            # A member's name begins with its launcher's, which also holds for loops that never ask the host.
            if launch in expected or _any_starts_with(live_names, launcher.name):
                launcher.enter("training")
            elif launcher.state != "loading":
                launcher.enter("between")

    async def _post_notice(self, launches: Collection[str] = (), *, has_workers: bool = False) -> None:
        """Store what a launcher needs to know before it starts its program."""
        notice = self._draws.notice(self._jobs.all, launches, self._salt, has_workers=has_workers)
        if notice != self._posted_notice:
            await self._redis.set(self._keys.host, notice.model_dump_json())
            self._posted_notice = notice

    async def _post_jobs(self) -> None:
        """A launch's host may be on another machine, where `anabranch jobs` cannot read the summaries."""
        written = (self.job, self._jobs.written_at)
        if self.launch_folder and written != self._posted_jobs:
            await self._redis.set(self._keys.host_jobs, json.dumps(self.jobs()))
            self._posted_jobs = written

    async def _keep_weights(self) -> None:
        """Keep a finished job's averaged and best weights from expiring, for its late workers."""
        core = self._synchronizer.core
        now = time.monotonic()
        if core is None or core.state.job is None or not core.state.job.closed:
            self._weights_kept_at = -math.inf
        elif now - self._weights_kept_at > KEEP_WEIGHTS_S:
            self._weights_kept_at = now
            blobs = RedisBlobs(self._redis, self._keys)
            try:
                await averages.save(blobs, core.state, records.folder_of(self._directory, self.job))
            except UsageError as error:
                log.warning("the averaged weights of job %d are not stored: %s", self.job, error)
            await averages.keep_best(blobs, core.state)


def _any_starts_with(sorted_names: list[str], prefix: str) -> bool:
    index = bisect_left(sorted_names, prefix)
    return index < len(sorted_names) and sorted_names[index].startswith(prefix)
