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
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from anabranch._util.loops import end_tasks
from anabranch.errors import AnabranchError, CheckpointError, MalformedMessage, UsageError
from anabranch.host.allocator import release_freed_memory
from anabranch.host.jobs import averages, next_job, records, summary
from anabranch.host.jobs.announcements import Announcements
from anabranch.host.jobs.assignment import Comparisons, Decision, Phase, Situation, decide
from anabranch.host.jobs.finished_jobs import EarlierJob
from anabranch.host.jobs.records import JobRecord
from anabranch.host.jobs.seeds import Draws, repeated_draw
from anabranch.host.jobs.visitors import JOIN_S, KnownVisitor, Visitors
from anabranch.host.run_setup.remembered import Remembered
from anabranch.host.run_setup.run_directory import RunDirectory
from anabranch.identity.comparison import differences
from anabranch.identity.disclosure.outlines import sealed
from anabranch.orchestrator.options import LeadOptions
from anabranch.orchestrator.synchronizer import Synchronizer
from anabranch.orchestrator.web.answers import address
from anabranch.queue.client import access
from anabranch.queue.client.connection import connect
from anabranch.queue.client.retries import STALL, persist
from anabranch.queue.client.streams import send_command
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.protocol.host import Answer, Notice, Outline, without_aliases
from anabranch.queue.protocol.keys import Keys
from anabranch.spec import TaskSpec

if TYPE_CHECKING:
    from redis.asyncio import Redis

log = logging.getLogger("anabranch.run")

LOOK_S = 0.1
SUMMARY_S = 1.0
WRITE_S = 15.0  # between updates of the current job's summary, and between its writes
LEAVE_S = 15.0  # for the workers of a stopped job
NEXT_LAUNCH_S = 15.0  # for the next command of a shell loop to reach the host
KEEP_SERVED_S = 5.0  # for which an earlier job without workers stays on the server
KEEP_WEIGHTS_S = 600.0  # between two renewals of a finished job's best model
MACHINES_SHOWN = 50


@dataclass
class _Ticket:
    """A script that was told to join a job, until it has left that job."""

    job: int
    member: str
    launch: str
    until: float  # by when it must have joined
    outline: Outline | None = None  # that describes the job if the script trains in it


class Host:
    """`prepare` comes before the synchronizer starts, and `serving` while it runs."""

    _redis: Redis
    _url: RunUrl
    _keys: Keys
    _salt = ""
    _synchronizer: Synchronizer
    _visitors: Visitors
    _announcements: Announcements
    _on_job_end: Callable[[], None]

    def __init__(self, directory: Path, *, stays: bool, linger_s: float) -> None:
        self._directory = directory
        self._stays = stays
        self._linger_s = linger_s
        self.done = asyncio.Event()  # A plain `up` has nothing left to wait for.
        self._jobs: list[JobRecord] = []
        self._tickets: list[_Ticket] = []
        self._earlier: dict[int, EarlierJob] = {}
        self._used_at: dict[int, float] = {}  # when an earlier job last had a worker
        self._over_at = math.inf  # when the current job ended, or a script last asked after that
        self._followed_at = self._written_at = 0.0
        self._kept_at = -math.inf
        self._notice: Notice | None = None
        self._draws = Draws()
        self._revision = 0
        self._said = ""
        self._posted_jobs: tuple[int, float] | None = None  # the current job, and when its summary was written

    @property
    def job(self) -> int:
        """The current job's number."""
        if not self._jobs:
            return 1
        return self._jobs[-1].number

    @property
    def _has_trained(self) -> bool:
        """Whether `--init` has had its job."""
        return any(job.continues or (job.closed and (job.curve or job.state == "finished")) for job in self._jobs)

    async def prepare(self, url: RunUrl, options: LeadOptions) -> LeadOptions:
        """`url` must have the rights of the server's owner."""
        self._url, self._keys = url, Keys(url.run)
        with suppress(UsageError):  # A host with a full disk must still start.
            self._salt = RunDirectory(self._directory).secret("salt")
        async with aclosing(connect(url, name="anabranch-host")) as self._redis:
            self._jobs = await next_job.recover(self._redis, self._keys, self._directory)
            for invitation in await access.invited(self._redis, url.run):  # An earlier release may have made them.
                await access.renew_rules(self._redis, invitation)
            await self._post_notice()
        return replace(options, stay=True, init=None if self._has_trained else options.init)

    @asynccontextmanager
    async def serving(
        self, synchronizer: Synchronizer, on_job_end: Callable[[], None]
    ) -> AsyncIterator[asyncio.Task[None]]:
        """Serve during the block. The task ends only for an error that it raises."""
        self._synchronizer = synchronizer
        self._on_job_end = on_job_end
        async with aclosing(connect(self._url, name="anabranch-host")) as self._redis:
            self._visitors = Visitors(self._redis, self._keys)
            self._announcements = Announcements(self._redis, self._keys)
            synchronizer.host = self
            hearing = asyncio.create_task(self._announcements.listen(), name="host: hear of machines")
            listening = asyncio.create_task(self._visitors.listen(), name="host: listen")
            looping = asyncio.create_task(self._loop(), name="host")
            try:
                yield looping
            finally:
                await end_tasks(looping, listening, hearing)
                self._follow(write=True)
                with suppress(AnabranchError, *STALL):
                    async with asyncio.timeout(KEEP_SERVED_S):
                        await asyncio.gather(*(job.end() for job in self._earlier.values()))

    # --- the page -----------------------------------------------------------------------------------------

    @property
    def ends_on_newest(self) -> bool:
        """Whether the current job's scripts keep their last weights, and not the best."""
        return bool(self._jobs[-1].outlines) and self._jobs[-1].exported != "best"

    @property
    def launch_folder(self) -> str:
        return self._announcements.launch_folder

    def status(self) -> dict[str, Any]:
        return {
            "job": self.job,
            "stays": self._stays,
            "revision": self._revision,
            "machines": self._visitors.shown(MACHINES_SHOWN),
            "fleet": self._announcements.shown(MACHINES_SHOWN),
        }

    def jobs(self) -> list[dict[str, Any]]:
        listed = (job for job in self._jobs if job.closed or job.outlines or job.workers)
        return [job.shown(address(self._synchronizer), current=not job.closed) for job in listed]

    # --- the loop -----------------------------------------------------------------------------------------

    async def _loop(self) -> None:
        while True:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._visitors.changed.wait(), LOOK_S)
            self._visitors.changed.clear()
            try:
                await self._look()
            except (AnabranchError, *STALL) as error:  # The synchronizer reports an outage.
                log.debug("the host cannot answer scripts: %s", error)

    async def _look(self) -> None:
        now = self._situation()
        if now is None:
            return
        self._follow()
        self._follow_tickets()
        self._follow_launchers()
        await self._post_notice(set(self._visitors.launchers), has_workers=now.busy)
        await self._post_jobs()
        for visitor in [one for one in self._visitors.all.values() if one.is_asking]:
            request = visitor.visit.request
            assert request is not None
            if visitor.comparisons is None:
                visitor.comparisons = Comparisons(request)
                await asyncio.to_thread(visitor.comparisons.prepare, list(self._jobs))
            now = self._situation()
            if now is not None:
                await self._carry_out(visitor, decide(request, self._jobs, now, visitor.comparisons))
        for number in [n for n, at in self._used_at.items() if time.monotonic() - at > KEEP_SERVED_S]:
            del self._used_at[number]
            await self._earlier.pop(number).end()
        await self._keep_weights()
        self._consider_exit()

    def _situation(self) -> Situation | None:
        """Return None while the synchronizer does not lead, or is just closing a job."""
        term = self._synchronizer.term
        if term is None or not term.has_stored:
            return None
        state = term.core.state
        job = term.core.state.job
        now = time.monotonic()
        is_scripts = job is not None and bool(job.recipe.steps)
        phase: Phase = "running" if state.tokens or is_scripts else "unused"
        if job is not None and job.stage == "trained":
            phase = "finished"
        elif state.stopped:
            phase = "stopped"
        elif not is_scripts and self._is_toy(state.spec.task):
            phase = "toy"
        is_closing = (phase == "finished" and job is not None and not job.closed) or (
            state.stopped and not self._synchronizer.stopped.is_set()
        )
        if phase in ("finished", "stopped") and not is_closing:
            self._over_at = min(self._over_at, now)
        else:
            self._over_at = math.inf
        has_workers = any(member.live and member.is_worker for member in state.members.values())
        is_expected = any(ticket.job == self.job for ticket in self._tickets)
        is_overdue = now - self._over_at > (LEAVE_S if phase == "stopped" else max(JOIN_S, self._linger_s))
        busy = is_closing or ((has_workers or is_expected) and not is_overdue)
        if job is not None:
            steps, batch = (job.recipe.steps, job.recipe.batch)
        else:
            steps, batch = (0, 0)
        return Situation(phase, busy, state.tokens > 0, self._stays, steps, steps * batch, state.dropped)

    def _is_toy(self, task: TaskSpec) -> bool:
        is_default = task == TaskSpec() and self._jobs[-1].task == task.name
        return is_default and Remembered(self._directory).awaits_script() is not False

    def _follow(self, *, write: bool = False) -> None:
        job = self._jobs[-1]
        term = self._synchronizer.term
        now = time.monotonic()
        if term is None or job.closed:
            return
        state = term.core.state
        before = (job.state, job.exported, job.metric)
        has_ended = job.state == "training" and (state.stopped or bool(state.job and state.job.stage == "trained"))
        has_ended = has_ended or (state.job_end.best_claim is not None and job.exported != "best")
        if write or has_ended or now - self._followed_at >= SUMMARY_S or not job.workers:
            job.spec = job.spec or state.spec.model_dump(mode="json")
            summary.follow(job, self._synchronizer, term, min(now - self._followed_at, 2 * SUMMARY_S))
            self._followed_at = now
            is_news = before != (job.state, job.exported, job.metric)
            self._revision += is_news or job.state == "training"
            if write or (now - self._written_at > WRITE_S if job.state == "training" else is_news):
                self._write(job)

    def _write(self, job: JobRecord) -> None:
        self._written_at = time.monotonic()
        if job.outlines or job.number > 1 or (job.task and self._is_toy(TaskSpec())):
            try:
                records.write(self._directory, job)
            except UsageError as error:  # The job goes on, and the next one cannot begin.
                self._say(f"the summary of job {job.number} is not stored: {error}", logging.WARNING)

    def _follow_tickets(self) -> None:
        now = time.monotonic()
        launchers = self._visitors.launchers
        for ticket in list(self._tickets):
            earlier = self._earlier.get(ticket.job)
            core = (self._synchronizer if earlier is None else earlier.synchronizer).core
            members = core.state.members.values() if core is not None else ()
            member = next((one for one in members if one.name == ticket.member and one.live), None)
            if member is not None:
                ticket.until = now
                if ticket.outline is not None and member.steps:
                    self._add_outline(self._jobs[-1], ticket.outline)
                    ticket.outline = None
            if earlier is not None:
                self._used_at[ticket.job] = now
            if now > ticket.until or (member is None and ticket.launch and ticket.launch not in launchers):
                self._tickets.remove(ticket)
        for number, earlier in self._earlier.items():
            core = earlier.synchronizer.core
            if core is not None and any(m.live for m in core.state.members.values()):
                self._used_at[number] = now

    def _follow_launchers(self) -> None:
        """A member's name begins with its launcher's, which also holds for loops that never ask the host."""
        core = self._synchronizer.core
        expected = {ticket.launch for ticket in self._tickets}
        if core:
            live = sorted(member.name for member in core.state.members.values() if member.live)
        else:
            live = []
        asking = {one.visit.launch for one in self._visitors.all.values() if one.is_asking}
        for launch, launcher in self._visitors.launchers.items():
            if launch in asking:
                continue
            at = bisect_left(live, launcher.name)
            if launch in expected or (at < len(live) and live[at].startswith(launcher.name)):
                launcher.enter("training")
            elif launcher.state != "loading":
                launcher.enter("between")

    async def _post_notice(self, launches: Collection[str] = (), *, has_workers: bool = False) -> None:
        notice = self._draws.notice(self._jobs, launches, self._salt, has_workers=has_workers)
        if notice != self._notice:
            await self._redis.set(self._keys.host, notice.model_dump_json())
            self._notice = notice

    async def _post_jobs(self) -> None:
        """A launch's host may be on another machine, where `anabranch jobs` cannot read the summaries."""
        written = (self.job, self._written_at)
        if self.launch_folder and written != self._posted_jobs:
            await self._redis.set(self._keys.host_jobs, json.dumps(self.jobs()))
            self._posted_jobs = written

    async def _keep_weights(self) -> None:
        core = self._synchronizer.core
        now = time.monotonic()
        if core is None or core.state.job is None or not core.state.job.closed:
            self._kept_at = -math.inf
        elif now - self._kept_at > KEEP_WEIGHTS_S:
            self._kept_at, blobs = now, RedisBlobs(self._redis, self._keys)
            try:
                await averages.save(blobs, core.state, records.folder_of(self._directory, self.job))
            except UsageError as error:
                log.warning("the averaged weights of job %d are not stored: %s", self.job, error)
            await averages.keep_best(blobs, core.state)

    def _consider_exit(self) -> None:
        term = self._synchronizer.term
        if term is None or not self._synchronizer.stopped.is_set():
            return
        visitors = list(self._visitors.all.values())
        are_idle = all(one.idle for one in visitors) and not self._tickets
        if any(one.is_asking for one in visitors):
            return
        self._on_job_end()
        gap_s = min(NEXT_LAUNCH_S, self._linger_s)
        if self._stays:
            self._say("the job has ended; serving its model, and waiting for the next job or Ctrl-C")
        elif term.core.state.stopped:
            self.done.set()
        elif are_idle and time.monotonic() - self._visitors.launch_ended_at < gap_s:
            self._say(f"exiting in {gap_s:g} s, unless another script is launched")
        elif not (visitors or self._tickets):
            self.done.set()
        elif are_idle or time.monotonic() - self._over_at > self._linger_s:
            if are_idle:
                why = "has done nothing for minutes"
            else:
                why = f"has had {self._linger_s:g} s (--linger-s)"
            log.warning("no longer waiting for the program on %s, which %s", _names(visitors), why)
            self.done.set()
        elif time.monotonic() - self._over_at > SUMMARY_S * 5:
            self._say(f"waiting up to {self._linger_s:g} s for programs that may train again: {_names(visitors)}")

    def _say(self, text: str, level: int = logging.INFO) -> None:
        if text != self._said:
            self._said = text
            log.log(level, "%s", text, extra={"log_only": level == logging.INFO})

    # --- answers ------------------------------------------------------------------------------------------

    async def _carry_out(self, visitor: KnownVisitor, decision: Decision) -> None:
        request = visitor.visit.request
        launcher = self._visitors.launchers.get(visitor.visit.launch)
        assert request is not None
        self._tickets = [ticket for ticket in self._tickets if ticket.member != request.member]
        answer = Answer(verdict="refuse" if decision.action == "refuse" else "wait", says=decision.says)
        if decision.action == "join":
            answer = await self._admit(visitor, decision)
        elif decision.action == "next":
            answer = await self._start_next(visitor, decision.says, decision.job)
        elif decision.action == "stop" and answer != visitor.answer:
            log.warning("%s has launched a script, so the example task of `anabranch worker` stops", request.member)
            await send_command(self._redis, self._keys, "stop", by="a launched script")
        if launcher is not None:
            launcher.member = request.member
            state = {"join": "training", "wait": "waiting", "refuse": "between"}[answer.verdict]
            launcher.enter(state, answer.says if answer.verdict == "wait" else "")
        await self._visitors.answer(visitor, answer)

    async def _admit(self, visitor: KnownVisitor, decision: Decision) -> Answer:
        job = next(job for job in self._jobs if job.number == decision.job)
        request = visitor.visit.request
        assert request is not None
        run = self._keys.run
        folder = records.folder_of(self._directory, job.number)
        if not job.closed:
            with suppress(OSError, MalformedMessage):  # A script that needs them is told.
                await averages.restore(RedisBlobs(self._redis, self._keys), folder)
        else:
            earlier = self._earlier.get(job.number)
            if earlier is None:
                log.info("serving job %d to %s", job.number, request.member)
                earlier = self._earlier[job.number] = EarlierJob(self._redis, self._url, folder, job.number)
            self._used_at[job.number] = time.monotonic()
            run = earlier.run
            if earlier.failure:  # The reason names the host's folders.
                log.error("job %d cannot be served: %s", job.number, earlier.failure)
                says = f"job {job.number} has trained this, but the host cannot load it (see its log)"
                return Answer(verdict="refuse", says=f"{says}. `anabranch launch --again` trains it anew")
            if not earlier.is_ready:
                return Answer(verdict="wait", says=f"the host loads job {job.number}")
            for invitation in await access.invited(self._redis, self._keys.run):
                if invitation.name == visitor.name:
                    await access.renew_rules(self._redis, invitation, [one.run for one in self._earlier.values()])
        if decision.belongs == "yes":
            self._add_outline(job, request.outline)
        unproven = None
        if decision.belongs == "if it trains":
            unproven = request.outline.model_copy(update={"forced": decision.forced})
        if visitor.visit.launch in self._visitors.launchers:
            launch = visitor.visit.launch
        else:
            launch = ""
        self._tickets.append(_Ticket(job.number, request.member, launch, time.monotonic() + JOIN_S, unproven))
        self._draws.note_join(request.outline.draw, job.number, launch)
        self._over_at = math.inf
        answer = Answer(verdict="join", job=job.number, run=run, says=decision.says, warns=decision.warns)
        return answer.model_copy(update={"has_compared": bool(job.outlines)})

    def _add_outline(self, job: JobRecord, outline: Outline) -> None:
        is_new = all(
            any(found.kind != "unchecked" for found in differences(outline, sealed(one), "")) for one in job.outlines
        )
        if is_new and len(job.outlines) < records.MOST_OUTLINES:
            job.outlines = [*job.outlines, outline]
            self._revision += 1
            self._write(job)

    async def _start_next(self, visitor: KnownVisitor, why: str, continues: int) -> Answer:
        """Return the answer for the script that the next job is for."""
        assert visitor.visit.request is not None
        if continues and not await asyncio.to_thread(next_job.has_checkpoint, self._directory, continues):
            says = f"the host cannot read the checkpoints of job {continues}, which this script would continue"
            return Answer(verdict="refuse", says=f"{says}. `anabranch launch --again` trains it anew")
        self._follow(write=True)
        job = self._jobs[-1]
        synchronizer = self._synchronizer
        try:
            closed = await next_job.close(self._redis, self._directory, job, synchronizer)
        except (CheckpointError, UsageError) as error:
            log.error("job %d cannot be put away, so the next one cannot start: %s", job.number, error)
            return Answer(verdict="refuse", says=f"the host cannot store job {job.number}: see its log")
        self._on_job_end()
        change = without_aliases(why)
        following = JobRecord(number=job.number + 1, change=change, outlines=[visitor.visit.request.outline])
        if continues:
            following.outlines = next(one.outlines for one in self._jobs if one.number == continues)
            following.continues = continues
            following.awaits_checkpoints = True
        self._jobs[-1] = closed
        advance = partial(next_job.advance, self._redis, self._keys, self._directory, closed, following)
        if self._has_trained or continues:
            synchronizer.init = None
        await synchronizer.begin_next_run(partial(persist, advance, "start the next job", log, timeout_s=None))
        self._jobs.append(following)  # Its summary must not be written before the files have moved.
        folder = records.folder_of(self._directory, job.number)
        log.info("job %d begins: %s. Job %d is now in %s", following.number, change, job.number, folder)
        release_freed_memory()
        self._revision = self._revision + 1
        self._said = ""
        self._tickets = [ticket for ticket in self._tickets if ticket.job != job.number]
        says = f"starting job {following.number}: {why}"
        if closed.interrupted:
            says += f". Job {job.number} had no workers; its script or `launch --job {job.number}` continues it"
        if continues:
            warning = ""
        else:
            warning = repeated_draw(visitor.visit.request, self._jobs[:-1])
        if warning:
            says += f". {warning}"
        return await self._admit(visitor, Decision("join", following.number, says, warns=bool(warning)))


def _names(visitors: list[KnownVisitor]) -> str:
    return ", ".join(sorted({one.visit.machine or one.name for one in visitors})[:8]) or "a script"
