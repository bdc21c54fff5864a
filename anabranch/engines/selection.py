"""Joins the job that a script belongs to. The host chooses it (`host/scheduler/assignment.py`)."""

from __future__ import annotations

import asyncio
import logging
import os
import queue
import socket
import threading
import time
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple, NoReturn
from weakref import WeakKeyDictionary

import torch

from anabranch._util.loops import run_async
from anabranch.engines.departure import UNFINISHED
from anabranch.engines.history import NO_HOST, JobHistory, own_folder
from anabranch.engines.optimizer import warm_start
from anabranch.errors import AnabranchError, CommandRefused, MemberRefused, ServerUnreachable, UsageError
from anabranch.hook import host_move
from anabranch.hook.brief import brief_run
from anabranch.hook.options import LaunchOptions, launched, member_name, note_start
from anabranch.identity.disclosure.keys import users_key
from anabranch.identity.disclosure.outlines import Sealer
from anabranch.identity.disclosure.report import report
from anabranch.identity.outline import outline_of
from anabranch.identity.script import Script
from anabranch.inspection.names import names_in
from anabranch.inspection.source_code import script_file
from anabranch.queue.client.connection import connect, plainly
from anabranch.queue.client.retries import REPLY_S, STALL
from anabranch.queue.client.server_errors import is_unanswered, out_of_reach
from anabranch.queue.client.url import URL_VARIABLE, RunUrl
from anabranch.queue.client.visits import Visitor, read_notice
from anabranch.queue.protocol.host import REPEAT_S, Answer, AssignmentRequest, Outline, Visit
from anabranch.queue.protocol.keys import Keys
from anabranch.workers.common.notes import is_rank_0, keep_warnings_apart, rank_and_size, show
from anabranch.workers.distributed.ranks import Ranks
from anabranch.workers.joining import start_session
from anabranch.workers.member.registration import name_for
from anabranch.workers.model.comparison import allows_differences
from anabranch.workers.model.description import full_description
from anabranch.workers.model.optimizer_copies import Optimizers, optimizers_of
from anabranch.workers.model.tensors import Selection
from anabranch.workers.sampling.order import is_stream, plain_loader
from anabranch.workers.sampling.streams import StreamSource
from anabranch.workers.session.participation import Participation

log = logging.getLogger("anabranch.worker")

SILENT_WAIT_S = 5.0  # A script waits this long before it says why.
FIRST_POLL_S = 0.01
MAX_POLL_S = 0.25
POLL_BACKOFF = 1.3
MIN_ANSWER_WAIT_S = 60.0  # A host that has answered once may need this long, as to store the previous job.


@dataclass
class JobChoice:
    """The result of asking the host which job a script belongs to. Only rank 0 knows it.

    Attributes:
        is_forced: Whether the user has overruled the comparison of the script with the job.
        outline: The script's outline, if it has asked the host.
        sealer: Holds that outline in the form in which it may leave this machine.
        has_compared: Whether the host has compared that outline with the job's.
        stream: The script's stream, if its first batches were read for the outline.
        takes_over: As in `Script`.
        began_at: When the script began to join, without its wait for the end of another job.
    """

    is_forced: bool
    began_at: float = field(default_factory=time.monotonic)
    outline: Outline | None = None
    sealer: Sealer | None = None
    has_compared: bool = False
    stream: StreamSource | None = None
    takes_over: bool = False


class _Assignment(NamedTuple):
    """The run that holds the script's job, and this worker's name in it."""

    url: RunUrl
    name: str


class _HostMoved(ServerUnreachable):
    """The host has moved while a script was asking it."""


_histories: dict[tuple[str, str], JobHistory] = {}  # by server and run
_latest = [JobHistory()]
_choices: WeakKeyDictionary[Participation, JobChoice] = WeakKeyDictionary()


def join_job(
    url: str | RunUrl | None, model: torch.nn.Module, optimizer: Optimizers, script: Script, **options: Any
) -> Participation:
    """Like `join`, for the job that the host assigns to this script. Waits while another job is running."""
    keep_warnings_apart()
    url = brief_run.own_url() or url
    choice = JobChoice(allows_differences(options.get("allow_differences", False)))
    # The default group may be NCCL's, which times out and uses a GPU that the script may not have chosen.
    ranks = Ranks(None) if rank_and_size()[1] > 1 else None
    answer: _Assignment | AnabranchError | None = None
    launch = launched()
    if launch is not None and launch.dry_run:
        _show_outline_and_exit(launch, script, model, optimizer, options.get("processor"))
    try:
        if is_rank_0():
            choice.outline = outline_of(script, model, optimizers_of(optimizer), _first_batches(script, choice))
            outline_s = time.monotonic() - choice.began_at
            choice.takes_over = script.takes_over
            # Such a script must make all steps itself, so a job that has ended is of no use to it.
            answer = _ask(url, options.get("name"), choice, again=script.is_unchanged_loop)
            choice.began_at = time.monotonic() - outline_s
    except AnabranchError as error:  # The other ranks must hear of it.
        answer = error
    answer = answer if ranks is None else ranks.broadcast_object(answer)
    if isinstance(answer, AnabranchError):
        raise answer
    assert answer is not None
    # The collectives of further ranks could time out while an evaluation waits for the upload.
    options |= {
        "name": answer.name,
        "head_start": ranks is None and not script.is_unchanged_loop,
        "exact_tensors": True,
        "warm_start": options.get("warm_start") or (ranks is None and warm_start.is_wanted(script, optimizer)),
    }
    session = start_session(answer.url, model, optimizer, **options)
    _choices[session] = choice
    return session


def _ask(url: str | RunUrl | None, name: str | None, choice: JobChoice, *, again: bool) -> _Assignment:
    while True:
        with suppress(_HostMoved):
            return _HostInquiry(url, name, choice, again=again).ask()


def ask_moved_host(choice: JobChoice, name: str) -> RunUrl:
    """Tell a new host about the job that this script is training, and return the URL of its run."""
    return _HostInquiry(None, name, choice, again=False).ask_to_continue().url


def _show_outline_and_exit(
    launch: LaunchOptions, script: Script, model: torch.nn.Module, optimizer: Optimizers, processor: object
) -> NoReturn:
    """The status is not 0, so that a shell script does not go on as if the model were trained."""
    note_start()
    if is_rank_0():
        outline = outline_of(script, model, optimizers_of(optimizer), _first_batches(script, JobChoice(False)))
        description = full_description(Selection(model), processor)
        print(report(outline, Sealer(outline, users_key()), description, is_loop="the loop" in script.holds))  # noqa: T201
        Path(f"{launch.started}.shown").touch()
    if rank_and_size()[1] > 1:  # torchrun would end rank 0 as soon as another has ended.
        Ranks(None).broadcast_object(None)
    raise SystemExit(UNFINISHED)


def choice_of(session: Participation) -> JobChoice:
    """A loop over `anabranch.Job` has joined without asking the host."""
    return _choices.pop(session, None) or JobChoice(allows_differences(False))


def forget_jobs() -> None:
    """Make the next training the first of a new launch."""
    _histories.clear()


def note_finish() -> None:
    _latest[0].note_finish()


def may_precede_launch() -> bool:
    """Whether the job that this process has joined last may have been over when its program was launched."""
    first_job = (launched() or LaunchOptions("")).first_job
    return first_job is None or (_latest[0].joined or 0) < first_job


def _first_batches(script: Script, choice: JobChoice) -> list[Any]:
    """Ranks read a stream together and a site seeds its own, so theirs are opened only after joining."""
    loader = plain_loader(script.loader)
    if not is_stream(loader) or script.own_data or rank_and_size()[1] > 1:
        return []
    choice.stream = StreamSource(
        script.loader, loader.batch_size or 1, own_seed=None, limit=script.epoch_batches or None
    )
    return choice.stream.open(script.order_seed, script.accumulation)


class _HostInquiry:
    """Asks the host for a script's job, and repeats the question for as long as the host lets the script wait."""

    def __init__(self, url: str | RunUrl | None, name: str | None, choice: JobChoice, *, again: bool) -> None:
        if not isinstance(url, RunUrl):
            url = RunUrl.parse(url or os.environ.get(URL_VARIABLE, ""))
        self._launch = launched() or LaunchOptions("")
        self._destination = host_move.destination(own_folder())
        if self._destination is not None:
            url = RunUrl.parse(self._destination.url).limited(url.max_upload, url.max_download)
            self._launch = replace(self._launch, job=0, first_job=1)
        self._url = url
        assert choice.outline is not None
        self._unsealed_outline = choice.outline
        self._again = again or self._launch.again
        self._choice = choice
        self._cancelled = threading.Event()
        self._history = _histories.setdefault((url.server, url.run), JobHistory())
        _latest[0] = self._history
        if not self._history.name:
            self._history.name = name_for(url, member_name(None))
        if name:
            self._name = name_for(url, member_name(name))
        else:
            self._name = self._history.name
        self._shown_problem = ""
        self._has_host = False

    def ask(self) -> _Assignment:
        return self._send(self._request(self._unsealed_outline))

    def ask_to_continue(self) -> _Assignment:
        """The first script describes the new host's first job. The former host has compared the others with it."""
        assert self._choice.sealer is not None
        assert self._destination is not None
        job = 0 if self._destination.supplies_model else 1
        if self._destination.is_restored:
            job = self._history.joined or 1
        return self._send(AssignmentRequest(outline=self._choice.sealer.outline, member=self._name, job=job))

    def _send(self, request: AssignmentRequest) -> _Assignment:
        """Ask from another thread, because this one may have an event loop already, as in a notebook."""
        assert self._choice.sealer is not None
        self._revealed = self._choice.sealer.revealed
        chosen: queue.Queue[_Assignment | BaseException] = queue.Queue()

        def choose() -> None:
            try:
                chosen.put(run_async(self._choose(request)))
            except BaseException as error:
                chosen.put(error)

        thread = threading.Thread(target=choose, name="anabranch ask the host", daemon=True)
        thread.start()
        try:
            answer = chosen.get()
            if isinstance(answer, BaseException):
                raise answer
            return answer
        finally:
            self._cancelled.set()
            thread.join(REPEAT_S)

    def _request(self, outline: Outline) -> AssignmentRequest:
        choice = self._choice
        joined, finished = self._history.of_launch()
        job = 0
        if not finished and not self._history.joined:  # --job applies only to a launch's first training.
            job = self._launch.job
        allows = choice.is_forced
        if job:
            choice.is_forced = True
        stage = {"after": self._history.finished, "follows": joined[-1] if joined else 0}
        choice.sealer = Sealer(outline.model_copy(update=stage), users_key())
        choice.sealer.learn(text for text in names_in(script_file()).literals if text.startswith("--"))
        return AssignmentRequest(
            outline=choice.sealer.outline,
            member=self._name,
            first_job=self._launch.first_job,
            again=self._again,
            takes_over=choice.takes_over,
            job=job,
            joined=joined,
            finished=finished,
            left=self._history.left_for(outline),
            allows_differences=allows,
        )

    async def _choose(self, request: AssignmentRequest) -> _Assignment:
        visit = Visit(launch=self._launch.id, machine=socket.gethostname(), request=request)
        async with aclosing(connect(self._url, name="anabranch-script", retries=0)) as redis:
            visitor = Visitor(redis, Keys(self._url.run), self._name, visit)
            try:
                with plainly(self._url):
                    answer = await self._await_answer(redis, visitor)
            finally:
                if self._has_host:
                    await visitor.leave()
        if answer is None:
            if self._history.of_launch()[1] and self._launch.started:
                raise UsageError(
                    "the program trains a second time, but this run's synchronizer serves only one job: host the run "
                    "with `anabranch up`, or launch each stage in its own run"
                )
            self._history.note_join(NO_HOST, self._unsealed_outline)
            return _Assignment(self._url, self._name)
        message = self._message_of(answer)
        if answer.verdict == "refuse":
            raise UsageError(message)
        if message and answer.warns:
            log.warning("anabranch: %s", message)
        elif message:
            show(message)
        self._history.note_join(answer.job, self._unsealed_outline)
        self._choice.has_compared = answer.has_compared
        return _Assignment(replace(self._url, run=answer.run), self._name)

    def _message_of(self, answer: Answer) -> str:
        return self._revealed(answer.says_with_aliases or answer.says)

    async def _await_answer(self, redis: Any, visitor: Visitor) -> Answer | None:
        """Return the final answer, or None if the run has no host."""
        repeat_at = 0.0
        poll_s = FIRST_POLL_S
        answered_at = time.monotonic()
        wait_s = self._launch.wait_s
        began = answered_at
        while not self._cancelled.is_set():
            if host_move.destination(own_folder()) != self._destination:
                raise _HostMoved("the host has moved")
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
                wait_s = max(self._launch.wait_s, MIN_ANSWER_WAIT_S)
                if answer is not None and answer.verdict != "wait":
                    return answer
                if answer is not None:
                    problem = self._message_of(answer)
                    answered_at = time.monotonic()
            except (CommandRefused, *STALL) as error:
                if isinstance(error, CommandRefused) or not is_unanswered(error):
                    raise
                problem = f"{self._url.redacted}: {out_of_reach(error)}"
                repeat_at = 0.0
            if time.monotonic() - answered_at >= wait_s:
                raise ServerUnreachable(f"{problem.rstrip('.')}. Gave up after {wait_s:g} s (--wait-s)")
            if problem != self._shown_problem and time.monotonic() - began > SILENT_WAIT_S:
                show(f"waiting: {problem}")
                self._shown_problem = problem
            poll_s = min(POLL_BACKOFF * poll_s, MAX_POLL_S)
            await asyncio.sleep(poll_s)
        raise MemberRefused("the script has stopped waiting for its job")
