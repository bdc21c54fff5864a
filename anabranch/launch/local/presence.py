"""Keeps a launcher present on the host, so that `up` waits for its program and the page shows the machine."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import aclosing, contextmanager
from functools import partial

from anabranch._util.loops import end_tasks, run_async
from anabranch._util.system import IS_LINUX
from anabranch.errors import AnabranchError
from anabranch.launch.local import process_family
from anabranch.queue.client.connection import connect
from anabranch.queue.client.retries import REPLY_S, STALL
from anabranch.queue.client.url import RunUrl
from anabranch.queue.client.visits import LEAVE_S, Visitor, read_notice
from anabranch.queue.protocol.host import REPEAT_S, Visit
from anabranch.queue.protocol.keys import Keys

log = logging.getLogger("anabranch.launch")

IDLE_S = 240.0  # without work, after which a program counts as hung
BUSY_SHARE = 0.02  # of one core; a download needs more, and a loop that only polls needs less

_SAMPLES = 8  # per `IDLE_S`
_POLL_INTERVAL_S = 0.05
_RETRY_S = 0.5  # A restarted host must hear of a waiting program before it decides to exit.


class CpuActivity:
    """Tells a hung program from one that loads or evaluates, by its processor time."""

    def __init__(self, cpu_s: Callable[[], float | None], now: float) -> None:
        self._cpu_s = cpu_s
        self._last = 0.0
        self._busy_at = now
        self._sampled_at = now

    def is_idle(self, now: float) -> bool:
        """Whether the program has done next to nothing for `IDLE_S`. Call this regularly."""
        passed_s = now - self._sampled_at
        if passed_s >= IDLE_S / _SAMPLES:
            used = self._cpu_s()
            if used is None or abs(used - self._last) > BUSY_SHARE * passed_s:  # It falls when an orphan ends.
                self._busy_at = now
            self._last = used or 0.0
            self._sampled_at = now
        return now - self._busy_at >= IDLE_S


def program_cpu_s(launcher: int) -> float | None:
    """Return the processor time of a process's descendants, or None where it is unknown."""
    if not IS_LINUX:  # Elsewhere, the time of ended children is missing.
        return None
    return sum(process.cpu_s or 0.0 for process in process_family.descendants(launcher).values())


@contextmanager
def present(url: RunUrl, name: str, label: str, launch: str) -> Iterator[None]:
    """Visit the host during the block, from a thread. An outage never affects the program."""
    ending = threading.Event()
    visit = Visit(launch=launch, machine=socket.gethostname(), label=label)
    thread = threading.Thread(target=lambda: run_async(_visit(url, name, visit, ending)), name="visit", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ending.set()
        thread.join(2 * LEAVE_S)


async def _visit(url: RunUrl, name: str, visit: Visit, ending: threading.Event) -> None:
    """Keep telling the host that the program runs and whether it is idle, until `ending` is set."""
    keys = Keys(url.run)
    activity = CpuActivity(partial(program_cpu_s, os.getpid()), time.monotonic())
    has_host = False  # The run may have only a synchronizer.

    async def repeat() -> None:
        nonlocal has_host
        while True:
            try:
                async with asyncio.timeout(REPLY_S):
                    has_host = has_host or await read_notice(redis, keys) is not None
                    if has_host:
                        await visitor.repeat(idle=activity.is_idle(time.monotonic()))
            except (AnabranchError, *STALL) as error:
                log.debug("the host does not know of this program: %s", error)
                await asyncio.sleep(_RETRY_S)
            else:
                await asyncio.sleep(REPEAT_S)

    async with aclosing(connect(url, name="anabranch-launch", retries=0)) as redis:
        visitor = Visitor(redis, keys, name, visit)
        repeating = asyncio.create_task(repeat(), name="visit the host")
        while not ending.is_set():  # noqa: ASYNC110
            await asyncio.sleep(_POLL_INTERVAL_S)
        await end_tasks(repeating)
        if has_host:
            await visitor.leave()
