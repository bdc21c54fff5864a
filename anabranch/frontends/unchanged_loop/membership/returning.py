"""Finds out what the host's current job offers a loop that is about to begin, before the loop asks for its job.

Suppose that a machine is killed at step 50, and that its script resumes from its checkpoint of step 40. The job has
recorded a checksum of the weights of that save, so the worker *returns* to the job at position 40. If the job has
lost all of its workers instead, a script that starts from the beginning may *take it over* as a late worker.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import aclosing
from typing import Any, NamedTuple

from anabranch.engines.attachments import Attachments, read_stored_facts
from anabranch.errors import AnabranchError
from anabranch.frontends.unchanged_loop.evidence.obstacles import OBSTACLE_FACT
from anabranch.frontends.unchanged_loop.membership.course import AGAIN_FACT
from anabranch.frontends.unchanged_loop.membership.pauses import checksum_of
from anabranch.frontends.unchanged_loop.tracking.registry import Trained, parameters_of
from anabranch.hook.brief import brief_run
from anabranch.hook.options import launched
from anabranch.identity.disclosure.keys import script_key
from anabranch.identity.inputs import data_files
from anabranch.queue.client.connection import connect
from anabranch.queue.client.retries import REPLY_S, STALL
from anabranch.queue.client.url import URL_VARIABLE, RunUrl
from anabranch.queue.client.visits import read_notice
from anabranch.queue.past.messages import RecordedPause, pause_fact, position_of
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.messages import unpack
from anabranch.workers.member.versions.final_model import in_thread
from anabranch.workers.session.controls import Controls


class Start(NamedTuple):
    """How a script begins.

    Attributes:
        steps: Those of the running job that its checkpoint has, or 0.
        checksum: That of the checkpoint's weights.
        takes_over: Whether it would end as alone, if it continued the job that has lost its workers.
    """

    steps: int = 0
    checksum: int = 0
    takes_over: bool = False


def has_resumed(trained: Trained) -> bool:
    return any(optimizer.state for optimizer in trained.optimizers)


def keyed_data_files() -> dict[str, str]:
    """Describe the data files that the script has read, in a form that may leave this machine."""
    key = script_key()
    return {key.digest(name, 8): key.digest(content, 8) for name, content in data_files().items()}


def files_fact() -> str:
    """Return the key of the fact with the `keyed_data_files` of the job's first worker."""
    return f"data files {script_key().id}"


def start_of(trained: Trained, files: dict[str, str] | None, *, has_loader: bool) -> Start:
    """`files` are the script's `keyed_data_files`, or None if its outline describes its data."""
    options = launched()
    if options is None or brief_run.current() is not None:
        return Start()
    if not has_resumed(trained):
        return Start(takes_over=not options.again and _can_take_over(_current_facts(has_workers=False), files))
    # A resumed loader would begin with another order than the job's.
    pauses = {} if has_loader else _pauses(_current_facts(has_workers=True))
    if not pauses:
        return Start()
    parameters = {*trained.model.parameters(), *(one for part in trained.optimizers for one in parameters_of(part))}
    checksum = checksum_of(one for one in parameters if one.requires_grad and one.numel())
    positions = [position for position, pause in pauses.items() if pause.checksum == checksum]
    return Start(positions[0], checksum) if len(positions) == 1 else Start()


def confirmed_steps(start: Start, controls: Controls) -> int:
    """Return the script's position in the job that it has got, which may be another one than that of `start_of`."""
    if not start.steps:
        return 0
    # The run answers a request for facts only once the worker has said where it is.
    pause = Attachments(controls.client.connection).stored_facts().get(pause_fact(start.steps))
    return start.steps if pause is not None and RecordedPause(*unpack(pause)).checksum == start.checksum else 0


def _can_take_over(facts: dict[str, Any], files: dict[str, str] | None) -> bool:
    """Only the host is left to give the script its earlier weights, and the script may skip no step of its own."""
    if not facts or OBSTACLE_FACT in facts or AGAIN_FACT in facts or facts.get(files_fact()) != files:
        return False
    return all(pause.is_merged and not pause.copies for pause in _pauses(facts).values())


def _pauses(facts: dict[str, Any]) -> dict[int, RecordedPause]:
    return {at: RecordedPause(*value) for key, value in facts.items() if (at := position_of(key)) is not None}


def _current_facts(*, has_workers: bool) -> dict[str, Any]:
    """Return the facts of the host's unfinished job, if that `has_workers` or has none, as asked."""

    async def read() -> dict[str, Any]:
        url = RunUrl.parse(os.environ.get(URL_VARIABLE, ""))
        keys = Keys(url.run)
        async with aclosing(connect(url, name="anabranch-script", retries=0)) as redis, asyncio.timeout(REPLY_S):
            notice = await read_notice(redis, keys)
            if notice is None or notice.first_job not in notice.draws or bool(notice.running_draw) != has_workers:
                return {}
            return {key: unpack(value) for key, value in (await read_stored_facts(redis, keys)).items()}

    try:
        facts: dict[str, Any] = in_thread(read)
    except (AnabranchError, *STALL):  # The script then starts as if there were no job, and waits for the host.
        return {}
    return facts
