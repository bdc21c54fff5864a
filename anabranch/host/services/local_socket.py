"""A loopback port through which `anabranch checkpoint --to` reaches `up`, even with a full disk or a dead server.

A request makes `up` write to a location of its choice, so it needs a secret that only the run directory holds. Nobody
can send one through the server or the status page.
"""

from __future__ import annotations

import asyncio
import hmac
import json
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

from anabranch._util.loops import end_tasks
from anabranch.errors import AnabranchError, UsageError
from anabranch.host.run_setup.run_directory import LOOPBACK, RunDirectory

NAME = "local-socket"  # the port and the secret, while `up` runs
WAIT_S = 5.0  # for a request, and for a reply that is under way when `up` exits

Handler = Callable[[str], Awaitable[str]]


@asynccontextmanager
async def answering(directory: Path, answer: Handler) -> AsyncIterator[None]:
    """Answer requests during the block. The directory must be locked."""
    serving = set[asyncio.Task[None]]()
    secret = secrets.token_hex(16)

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(_serve(answer, secret, reader, writer), name="answer a local request")
        serving.add(task)
        task.add_done_callback(serving.discard)

    server = await asyncio.start_server(accept, LOOPBACK, 0)
    try:
        RunDirectory(directory).write(NAME, f"{server.sockets[0].getsockname()[1]} {secret}")
        yield
    finally:
        server.close()
        with suppress(OSError):
            (directory / NAME).unlink()
        if serving:
            await asyncio.wait(serving, timeout=WAIT_S)
            await end_tasks(*serving)


async def ask(directory: Path, request: str) -> str:
    """Return the answer of `up`, or raise its error as `UsageError`."""
    try:
        port, secret = (directory / NAME).read_text(encoding="utf-8").split()
        reader, writer = await asyncio.open_connection(LOOPBACK, int(port))
        with closing(writer):
            writer.write(f"{secret}\n{json.dumps(request)}\n".encode())
            succeeded, text = json.loads(await reader.readline())
    except OSError, ValueError:
        raise UsageError(
            f"no `anabranch up` answers in {directory}: start it with --checkpoints to choose a location"
        ) from None
    if not succeeded:
        raise UsageError(text)
    return str(text)


async def _serve(answer: Handler, secret: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(OSError, ValueError):
        async with asyncio.timeout(WAIT_S):
            if not hmac.compare_digest((await reader.readline()).strip(), secret.encode()):
                return
            request = str(json.loads(await reader.readline()))
        try:
            reply = (True, await answer(request))
        except (AnabranchError, OSError) as error:
            reply = (False, str(error))
        writer.write(json.dumps(reply).encode() + b"\n")
        await writer.drain()
