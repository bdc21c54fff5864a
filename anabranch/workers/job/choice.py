"""Joins the job that a script belongs to. The host chooses it (`commands/host/assignment.py`)."""

from __future__ import annotations

import asyncio
import logging
import os
import queue
import socket
import threading
import time
from collections.abc import Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from typing import Any

import torch

from anabranch._util.loops import run_async
from anabranch.errors import AnabranchError, CommandRefused, MemberRefused, ServerUnreachable, UsageError
from anabranch.queue.client.connection import connect, plainly
from anabranch.queue.client.retries import REPLY_S, STALL
from anabranch.queue.client.server_errors import NO_ANSWER, out_of_reach, words
from anabranch.queue.client.url import URL_VARIABLE, RunUrl
from anabranch.queue.client.visits import Visitor, read_notice
from anabranch.queue.protocol.host import REPEAT_S, Answer, Request, Visit
from anabranch.queue.protocol.keys import Keys
from anabranch.workers.job.admission import Script
from anabranch.workers.job.notes import is_rank_0, rank_and_size, show
from anabranch.workers.job.outline import outline_of
from anabranch.workers.joining import start_session
from anabranch.workers.launch.options import LaunchOptions, launched, member_name
from anabranch.workers.member.registration import name_for
from anabranch.workers.model.comparison import allowed
from anabranch.workers.model.optimizer_copies import Optimizers, optimizers_of
from anabranch.workers.participation import Participation

log = logging.getLogger("anabranch.worker")

QUIET_S = 5.0  # for which a script waits without a message
FIRST_POLL_S, LAST_POLL_S = 0.01, 0.25
ANSWER_S = 60.0  # that a host may need at least, as to store the previous job
_RANKS_S = 5.0  # between two signs to the other ranks, whose collectives time out


@dataclass
class _Process:
    """What this process has trained."""

    finished: int = 0  # the number of its last finished job; -1 if the run has no host
    joined: int = 0  # likewise for the job that it has joined last
    name: str = ""  # unless the script chooses one


_processes: dict[tuple[str, str], _Process] = {}  # by server and run
_latest = [_Process()]


def join_job(
    url: str | RunUrl | None, model: torch.nn.Module, optimizer: Optimizers, script: Script, **options: Any
) -> Participation:
    """Like `join`, for the job that the host assigns to this script. Waits while another job is running."""
    chosen: queue.Queue[tuple[RunUrl, str] | BaseException] = queue.Queue()
    ending, asking = threading.Event(), None
    if is_rank_0():
        asking = _start_asking(lambda: _Asking(url, model, optimizer, script, options, ending), chosen.put)
    try:
        while (choice := _from_rank_0(chosen)) is None:
            pass
    finally:
        ending.set()
        if asking is not None:
            asking.join(REPEAT_S)
    if isinstance(choice, BaseException):
        raise choice
    # The collectives of further ranks could time out while an evaluation waits for the upload.
    options |= {"name": choice[1], "head_start": rank_and_size()[1] == 1}
    return start_session(choice[0], model, optimizer, **options)


def note_finish() -> None:
    """Make this process's next job a later stage of the one that it has joined last."""
    _latest[0].finished = _latest[0].joined


def _start_asking(prepare: Callable[[], _Asking], put: Callable[[Any], None]) -> threading.Thread | None:
    """The calling thread may have an event loop already, as in a notebook."""

    def ask() -> None:
        try:
            put(run_async(asking.choose()))
        except BaseException as error:
            put(error)

    try:
        asking = prepare()
    except AnabranchError as error:  # The other ranks must hear of it.
        put(error)
        return None
    thread = threading.Thread(target=ask, name="anabranch ask the host", daemon=True)
    thread.start()
    return thread


def _from_rank_0(chosen: queue.Queue[Any]) -> Any:
    found = [None]
    if is_rank_0():
        with suppress(queue.Empty):
            found = [chosen.get(timeout=_RANKS_S)]
    if rank_and_size()[1] > 1:
        torch.distributed.broadcast_object_list(found, src=0)
    return found[0]


class _Asking:
    def __init__(
        self,
        url: str | RunUrl | None,
        model: torch.nn.Module,
        optimizer: Optimizers,
        script: Script,
        options: dict[str, Any],
        ending: threading.Event,
    ) -> None:
        self._url = url = url if isinstance(url, RunUrl) else RunUrl.parse(url or os.environ.get(URL_VARIABLE, ""))
        self._launch, self._ending = launched() or LaunchOptions(""), ending
        self._process = _latest[0] = _processes.setdefault((url.server, url.run), _Process())
        self._process.name = self._process.name or name_for(url, member_name(None))
        self._name = name_for(url, member_name(options["name"])) if options.get("name") else self._process.name
        request = Request(
            outline=outline_of(script, model, optimizers_of(optimizer), max(0, self._process.finished)),
            member=self._name,
            first_job=self._launch.first_job,
            again=self._launch.again,
            allows_differences=allowed(options.get("allow_differences", False)),
        )
        self._visit = Visit(launch=self._launch.id, machine=socket.gethostname(), request=request)
        self._began, self._said = time.monotonic(), ""
        self._has_host = False

    async def choose(self) -> tuple[RunUrl, str]:
        async with aclosing(connect(self._url, name="anabranch-script", retries=0)) as redis:
            visitor = Visitor(redis, Keys(self._url.run), self._name, self._visit)
            try:
                with plainly(self._url):
                    answer = await self._await_answer(redis, visitor)
            finally:
                if self._has_host:
                    await visitor.leave()
        if answer is None:
            if self._process.finished and self._launch.started:
                raise UsageError(
                    "the program trains a second time, but this run's synchronizer serves only one job: host the run "
                    "with `anabranch up`, or launch each stage in its own run"
                )
            self._process.joined = -1
            return self._url, self._name
        if answer.verdict == "refuse":
            raise UsageError(answer.says)
        if answer.says and answer.warns:
            log.warning("anabranch: %s", answer.says)
        elif answer.says:
            show(answer.says)
        self._process.joined = answer.job
        return replace(self._url, run=answer.run), self._name

    async def _await_answer(self, redis: Any, visitor: Visitor) -> Answer | None:
        """Return the final answer, or None if the run has no host."""
        repeat_at, poll_s, heard_at, wait_s = 0.0, FIRST_POLL_S, time.monotonic(), self._launch.wait_s
        while not self._ending.is_set():
            problem = "the host does not answer"
            try:
                async with asyncio.timeout(REPLY_S):
                    if not self._has_host and await read_notice(redis, Keys(self._url.run)) is None:
                        return None
                    self._has_host = True
                    if time.monotonic() >= repeat_at:
                        await visitor.repeat()
                        repeat_at = time.monotonic() + REPEAT_S
                    answer = await visitor.answer()
                wait_s = max(self._launch.wait_s, ANSWER_S)
                if answer is not None and answer.verdict != "wait":
                    return answer
                if answer is not None:
                    problem, heard_at = answer.says, time.monotonic()
            except (CommandRefused, *STALL) as error:
                if isinstance(error, CommandRefused) or words(error) != NO_ANSWER:
                    raise
                problem, repeat_at = f"{self._url.redacted}: {out_of_reach(error)}", 0.0
            if time.monotonic() - heard_at >= wait_s:
                raise ServerUnreachable(f"{problem.rstrip('.')}. Gave up after {wait_s:g} s (--wait-s)")
            if problem != self._said and time.monotonic() - self._began > QUIET_S:
                show(f"waiting: {problem}")
                self._said = problem
            await asyncio.sleep(poll_s := min(1.3 * poll_s, LAST_POLL_S))
        raise MemberRefused("the script has stopped waiting for its job")
