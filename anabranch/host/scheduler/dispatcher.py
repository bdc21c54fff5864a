"""Carries out the decisions of `assignment.py`: admits scripts to their jobs, and starts the next job."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from anabranch._util.values import size_text
from anabranch.errors import CheckpointError, MalformedMessage, UsageError
from anabranch.host.allocator import release_freed_memory
from anabranch.host.scheduler import averages, next_job, records
from anabranch.host.scheduler.assignment import HOW_TO_TRAIN_AGAIN, Decision
from anabranch.host.scheduler.finished_jobs import EarlierJobs
from anabranch.host.scheduler.job_list import JobList
from anabranch.host.scheduler.news import NewsLog
from anabranch.host.scheduler.records import JobRecord
from anabranch.host.scheduler.seeds import Draws, repeated_draw
from anabranch.host.scheduler.situation import SituationReader
from anabranch.host.scheduler.tickets import Ticket, Tickets
from anabranch.host.scheduler.visitors import JOIN_S, KnownVisitor, Visitors
from anabranch.orchestrator.core.state import Member
from anabranch.orchestrator.synchronizer import Synchronizer
from anabranch.queue.client import access
from anabranch.queue.client.retries import persist
from anabranch.queue.client.streams import send_command
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.protocol.host import Answer, without_aliases
from anabranch.queue.protocol.keys import Keys
from anabranch.workers.model.host_memory import available_bytes

if TYPE_CHECKING:
    from redis.asyncio import Redis

log = logging.getLogger("anabranch.run")

MIN_BYTES_PER_PARAMETER = 8  # The synchronizer and its server each hold the model in float32.

#: The state that the page shows for a launched program, by the answer that its script has got.
_LAUNCHER_STATES = {"join": "training", "wait": "waiting", "refuse": "between"}


@dataclass(frozen=True)
class Dispatcher:
    """Carries out the host's scheduling decisions: admits waiting scripts to their jobs, and starts the next job.

    At each poll, the host calls `update_tickets`, and then `carry_out` for each script that waits for an answer. A
    script that is told to wait is decided on again at the next poll.
    """

    redis: Redis
    keys: Keys
    synchronizer: Synchronizer
    jobs: JobList
    earlier_jobs: EarlierJobs
    visitors: Visitors
    tickets: Tickets
    situation: SituationReader
    draws: Draws
    news: NewsLog
    on_job_end: Callable[[], None]

    async def update_tickets(self) -> None:
        """Follow the admitted scripts into their runs, and forget those that have left or never came."""
        now = time.monotonic()
        launchers = self.visitors.launchers
        for ticket in list(self.tickets.all):
            member = self._live_member(ticket)
            if member is not None:
                ticket.expires_at = now
                if ticket.outline is not None and member.steps:
                    await self.jobs.add_outline(self.jobs.current, ticket.outline)
                    ticket.outline = None
            self.earlier_jobs.mark_used(ticket.job, now)
            has_program_ended = member is None and bool(ticket.launch) and ticket.launch not in launchers
            if now > ticket.expires_at or has_program_ended:
                self.tickets.all.remove(ticket)
        self.earlier_jobs.mark_those_with_members(now)

    def _live_member(self, ticket: Ticket) -> Member | None:
        earlier = self.earlier_jobs.served.get(ticket.job)
        synchronizer = self.synchronizer if earlier is None else earlier.synchronizer
        if synchronizer.core is not None:
            for member in synchronizer.core.state.members.values():
                if member.name == ticket.member and member.live:
                    return member
        return None

    async def carry_out(self, visitor: KnownVisitor, decision: Decision) -> None:
        """Act on a decision, and send the script its answer."""
        name = visitor.request.member
        launcher = self.visitors.launchers.get(visitor.visit.launch)
        self.tickets.remove_member(name)
        is_first = decision.action == "next" or decision.belongs == "yes"
        if is_first and (problem := self._lack_of_memory(visitor.request.outline.parameters)):
            answer = Answer(verdict="refuse", says=problem)
        elif decision.action == "join":
            answer = await self._admit(visitor, decision)
        elif decision.action == "next":
            answer = await self._start_next_job(visitor, decision.says, decision.job)
        elif decision.action == "refuse":
            answer = Answer(verdict="refuse", says=decision.says)
        else:
            answer = Answer(verdict="wait", says=decision.says)
            if decision.action == "stop" and answer != visitor.answer:  # The command is sent only once.
                log.warning("%s has launched a script, so the example task of `anabranch worker` stops", name)
                await send_command(self.redis, self.keys, "stop", by="a launched script")
        if launcher is not None:
            launcher.member = name
            launcher.enter(_LAUNCHER_STATES[answer.verdict], answer.says if answer.verdict == "wait" else "")
        await self.visitors.answer(visitor, answer)

    def _lack_of_memory(self, parameters: int) -> str:
        """Say why this host certainly cannot hold a model, or return "". An earlier job's would make room."""
        term = self.synchronizer.term
        if term is None or term.core.state.initialized:
            return ""
        roster = term.global_model.roster
        if roster is not None and roster.names:  # The mergers would hold the model.
            return ""
        available = available_bytes()
        if MIN_BYTES_PER_PARAMETER * parameters <= available:
            return ""
        return (
            f"the host needs over {size_text(MIN_BYTES_PER_PARAMETER * parameters)} of memory for {parameters:,} "
            f"trained parameters, and has {size_text(available)}. Choose another machine for it, as with --host-on"
        )

    # --- joining a job ------------------------------------------------------------------------------------

    async def _admit(self, visitor: KnownVisitor, decision: Decision) -> Answer:
        job = self.jobs.by_number(decision.job)
        if job.closed:
            obstacle = await self._serve_earlier_job(visitor, job.number)
            if obstacle is not None:
                return obstacle
            run = self.earlier_jobs.served[job.number].run
        else:
            folder = records.folder_of(self.jobs.directory, job.number)
            with suppress(OSError, MalformedMessage):  # A script that needs the averages gets an error of its own.
                await averages.restore(RedisBlobs(self.redis, self.keys), folder)
            run = self.keys.run
        await self._issue_ticket(visitor, job, decision)
        answer = Answer(verdict="join", job=job.number, run=run, says=decision.says, warns=decision.warns)
        return answer.model_copy(update={"has_compared": bool(job.outlines)})

    async def _serve_earlier_job(self, visitor: KnownVisitor, number: int) -> Answer | None:
        """Return None once the script can join that job's own run, and until then its answer."""
        if number not in self.earlier_jobs.served:
            log.info("serving job %d to %s", number, visitor.request.member)
        earlier = self.earlier_jobs.serve(number, records.folder_of(self.jobs.directory, number))
        if earlier.failure:  # The reason names the host's folders, so the script does not get it.
            log.error("job %d cannot be served: %s", number, earlier.failure)
            problem = f"job {number} has trained this, but the host cannot load it (see its log)"
            return Answer(verdict="refuse", says=f"{problem}. {HOW_TO_TRAIN_AGAIN}")
        if not earlier.is_ready:
            return Answer(verdict="wait", says=f"the host loads job {number}")
        for invitation in await access.invited(self.redis, self.keys.run):
            if invitation.name == visitor.name:
                runs = [served.run for served in self.earlier_jobs.served.values()]
                await access.renew_rules(self.redis, invitation, runs)
        return None

    async def _issue_ticket(self, visitor: KnownVisitor, job: JobRecord, decision: Decision) -> None:
        request = visitor.request
        unproven_outline = None
        if decision.belongs == "yes":
            await self.jobs.add_outline(job, request.outline)
        elif decision.belongs == "if it trains":
            unproven_outline = request.outline.model_copy(update={"forced": decision.forced})
        launch = visitor.visit.launch if visitor.visit.launch in self.visitors.launchers else ""
        expires_at = time.monotonic() + JOIN_S
        self.tickets.all.append(Ticket(job.number, request.member, launch, expires_at, unproven_outline))
        self.draws.note_join(request.outline.draw, job.number, launch)
        self.situation.restart_waiting()

    # --- starting the next job ----------------------------------------------------------------------------

    async def _start_next_job(self, visitor: KnownVisitor, why: str, continues: int) -> Answer:
        """Put the current job away, and admit the script to a new one, which may continue an interrupted job."""
        directory = self.jobs.directory
        if continues and not await asyncio.to_thread(next_job.has_checkpoint, directory, continues):
            problem = f"the host cannot read the checkpoints of job {continues}, which this script would continue"
            return Answer(verdict="refuse", says=f"{problem}. {HOW_TO_TRAIN_AGAIN}")
        await self.jobs.update_current(self.synchronizer, write=True)
        number = self.jobs.current.number
        try:
            closed = await next_job.close(self.redis, directory, self.jobs.current, self.synchronizer)
        except (CheckpointError, UsageError) as error:
            log.error("job %d cannot be put away, so the next one cannot start: %s", number, error)
            return Answer(verdict="refuse", says=f"the host cannot store job {number}: see its log")
        self.on_job_end()
        following = JobRecord(number=number + 1, change=without_aliases(why), outlines=[visitor.request.outline])
        if continues:
            following.outlines = self.jobs.by_number(continues).outlines
            following.continues = continues
            following.awaits_checkpoints = True
        await self._replace_run(closed, following)

        message = f"starting job {following.number}: {why}"
        if closed.interrupted:
            message += f". Job {number} had no workers; `launch --job {number}` continues it"
        warning = "" if continues else repeated_draw(visitor.request, self.jobs.all[:-1])
        if warning:
            message += f". {warning}"
        return await self._admit(visitor, Decision("join", following.number, message, warns=bool(warning)))

    async def _replace_run(self, closed: JobRecord, following: JobRecord) -> None:
        self.jobs.all[-1] = closed
        if self.jobs.has_used_init or following.continues:
            self.synchronizer.init = None
        advance = partial(next_job.advance, self.redis, self.keys, self.jobs.directory, closed, following)
        await self.synchronizer.begin_next_run(partial(persist, advance, "start the next job", log, timeout_s=None))
        self.jobs.all.append(following)  # Its summary must not be written before the files have moved.
        folder = records.folder_of(self.jobs.directory, closed.number)
        log.info("job %d begins: %s. Job %d is now in %s", following.number, following.change, closed.number, folder)
        release_freed_memory()
        self.jobs.revision += 1
        self.news.reset()
        self.tickets.remove_job(closed.number)
