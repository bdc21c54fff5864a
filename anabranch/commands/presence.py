"""Keeps a launcher present on the host, so that `up` waits for its program and the page shows the machine."""

from __future__ import annotations

import asyncio
import logging
import socket
import threading
from collections.abc import Iterator
from contextlib import aclosing, contextmanager

from anabranch._util.loops import end_tasks, run_async
from anabranch.errors import AnabranchError
from anabranch.queue.client.connection import connect
from anabranch.queue.client.retries import REPLY_S, STALL
from anabranch.queue.client.url import RunUrl
from anabranch.queue.client.visits import LEAVE_S, Visitor, read_notice
from anabranch.queue.protocol.host import REPEAT_S, Visit
from anabranch.queue.protocol.keys import Keys

log = logging.getLogger("anabranch.launch")

_LOOK_S = 0.05
_RETRY_S = 0.5  # A restarted host must hear of a waiting program before it decides to exit.


@contextmanager
def present(url: RunUrl, name: str, label: str, launch: str) -> Iterator[None]:
    """Visit the host during the block, from a thread. An outage never affects the program."""
    ending, visit = threading.Event(), Visit(launch=launch, machine=socket.gethostname(), label=label)
    thread = threading.Thread(target=lambda: run_async(_visit(url, name, visit, ending)), name="visit", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ending.set()
        thread.join(2 * LEAVE_S)


async def _visit(url: RunUrl, name: str, visit: Visit, ending: threading.Event) -> None:
    keys, hosted = Keys(url.run), False

    async def repeat() -> None:
        nonlocal hosted
        while True:
            try:
                async with asyncio.timeout(REPLY_S):
                    if hosted := hosted or await read_notice(redis, keys) is not None:
                        await visitor.repeat()
            except (AnabranchError, *STALL) as error:
                log.debug("the host does not know of this program: %s", error)
                await asyncio.sleep(_RETRY_S)
            else:
                await asyncio.sleep(REPEAT_S)

    async with aclosing(connect(url, name="anabranch-launch", retries=0)) as redis:
        visitor = Visitor(redis, keys, name, visit)
        repeating = asyncio.create_task(repeat(), name="visit the host")
        while not ending.is_set():  # noqa: ASYNC110
            await asyncio.sleep(_LOOK_S)
        await end_tasks(repeating)
        if hosted:
            await visitor.leave()
