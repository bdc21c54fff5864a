"""A Unix socket in the run directory, through which `anabranch checkpoint --to` reaches `up`.

It works when the disk is full or the server is dead. Unlike the server's commands, it is open only to the owner of
the directory, because its requests make `up` write to a location of their choice.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from pathlib import Path

from anabranch.errors import AnabranchError, UsageError

log = logging.getLogger("anabranch.run")

NAME = "up.sock"
REPLY_S = 5.0  # for a reply that is under way when `up` exits


@asynccontextmanager
async def answering(directory: Path, answer: Callable[[str], Awaitable[str]]) -> AsyncIterator[None]:
    """Answer requests during the block. The directory must be locked."""
    serving = set[asyncio.Task[None]]()

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        serving.add(task := asyncio.create_task(_serve(answer, reader, writer), name="answer a local request"))
        task.add_done_callback(serving.discard)

    server = None
    try:
        (directory / NAME).unlink(missing_ok=True)
        with _address(directory) as address:
            server = await asyncio.start_unix_server(accept, address)
    except OSError as error:
        log.warning("`anabranch checkpoint --to` is not available: %s: %s", directory / NAME, error)
    try:
        yield
    finally:
        if server is not None:
            server.close()
            (directory / NAME).unlink(missing_ok=True)
        if serving:
            await asyncio.wait(serving, timeout=REPLY_S)


async def ask(directory: Path, request: str) -> str:
    """Return the answer of `up`, or raise its error as `UsageError`."""
    try:
        with _address(directory) as address:
            reader, writer = await asyncio.open_unix_connection(address)
        with closing(writer):
            writer.write(json.dumps(request).encode() + b"\n")
            succeeded, text = json.loads(await reader.readline())
    except (OSError, ValueError):
        raise UsageError(
            f"no `anabranch up` answers in {directory}: start it with --checkpoints to choose a location"
        ) from None
    if not succeeded:
        raise UsageError(text)
    return str(text)


async def _serve(
    answer: Callable[[str], Awaitable[str]], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    with closing(writer), suppress(ConnectionError, ValueError):
        request = str(json.loads(await reader.readline()))
        try:
            reply = True, await answer(request)
        except (AnabranchError, OSError) as error:
            reply = False, str(error)
        writer.write(json.dumps(reply).encode() + b"\n")
        await writer.drain()


@contextmanager
def _address(directory: Path) -> Iterator[str]:
    """Yield the socket's path. Linux has a short name for it, which matters because the limit is 107 bytes."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        yield f"/proc/self/fd/{descriptor}/{NAME}" if sys.platform == "linux" else str(directory / NAME)
    finally:
        os.close(descriptor)
