"""Starts the launcher's child processes, such as ssh and rsync, and reads their output.

This module needs asyncio's own event loop, because uvloop lets a child's children inherit its pipes.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
from asyncio.subprocess import DEVNULL, PIPE, Process, SubprocessStreamProtocol
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

from anabranch.errors import ConnectionLost, MachineFailed

MAX_LINE_BYTES = 1 << 24


@asynccontextmanager
async def started(*command: str, **options: Any) -> AsyncIterator[Process]:
    """Run a program during the block. It has no terminal, so it can neither prompt nor get Ctrl-C."""
    loop = asyncio.get_running_loop()
    options = {"stdin": PIPE, "stdout": PIPE, "stderr": PIPE} | options
    try:
        transport, protocol = await loop.subprocess_exec(
            lambda: SubprocessStreamProtocol(MAX_LINE_BYTES, loop), *command, start_new_session=True, **options
        )
    except FileNotFoundError:
        raise MachineFailed(f"the launching machine has no `{command[0]}`: install it") from None
    process = Process(transport, protocol, loop)
    try:
        yield process
    finally:
        if process.returncode is None:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGTERM)
        # `wait` also waits for the pipes, whose other ends a shared SSH connection may still hold.
        for descriptor in range(3):
            pipe = transport.get_pipe_transport(descriptor)
            if pipe is None:
                continue
            if isinstance(pipe, asyncio.WriteTransport) and pipe.get_write_buffer_size():
                pipe.abort()
            pipe.close()
        await process.wait()
        transport.close()


@asynccontextmanager
async def sending_at_death(process: Process, data: bytes) -> AsyncIterator[None]:
    """Write to a process's input if this process is killed during the block. A helper outlives it for that."""
    assert process.stdin is not None
    if not data or process.stdin.is_closing():
        yield
        return
    pipe = process.stdin.get_extra_info("pipe")
    async with started(
        "sh", "-c", 'read -r line; printf %s "$0"', data.decode(), stdout=pipe, stderr=DEVNULL
    ) as helper:
        try:
            yield
        finally:
            if helper.returncode is None:
                with suppress(ProcessLookupError):
                    os.kill(helper.pid, signal.SIGKILL)  # It may have inherited an ignored SIGTERM.


async def output_of(*command: str, data: bytes = b"", **options: Any) -> tuple[int, str, str]:
    """Return a local program's exit status, output and errors."""
    async with started(*command, **options) as process:
        return await communicate(process, data)


async def communicate(
    process: Process, data: bytes | None, on_error_line: Callable[[str], None] | None = None
) -> tuple[int, str, str]:
    """Return the exit status, output and errors. The input ends after `data`, or with None stays open."""
    if data is not None and process.stdin is not None:
        write(process, data)
        process.stdin.close()
    out, errors = await asyncio.gather(_read(process.stdout, None), _read(process.stderr, on_error_line))
    if process.stdin is not None:
        process.stdin.close()
    return await process.wait(), os.fsdecode(out), errors.decode(errors="replace")


async def _read(stream: asyncio.StreamReader | None, on_line: Callable[[str], None] | None) -> bytes:
    if stream is None:
        return b""
    if on_line is None:
        return await stream.read()
    lines = []
    async for line in stream:
        lines.append(line)
        on_line(line.decode(errors="replace").rstrip())
    return b"".join(lines)


def write(process: Process, data: bytes) -> None:
    """Send data to a process's input, without waiting."""
    assert process.stdin is not None
    if not process.stdin.is_closing():  # Otherwise the process has ended, and its status says why.
        process.stdin.write(data)


def last_line(text: str) -> str:
    """Return the last line that is not blank, as the reason of a command's failure."""
    for line in reversed(text.splitlines()):
        if line.strip():
            return line.strip()
    return "no reason was given"


def parse_report(line: bytes) -> dict[str, Any]:
    """Read a line of JSON from one of the programs in `remote/`. A login script may print others, which give {}."""
    with suppress(ValueError, TypeError):
        return dict(json.loads(line))
    return {}


async def read_report(process: Process, key: str) -> dict[str, Any]:
    """Return a remote program's next report that has this key."""
    assert process.stdout is not None
    async for line in process.stdout:
        report = parse_report(line)
        if key in report:
            return report
    raise ConnectionLost("the connection has ended")
