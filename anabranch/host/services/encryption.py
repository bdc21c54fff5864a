"""Supervises the TLS proxy of `anabranch up` (`queue/server/tls_front.py`)."""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from anabranch._util.loops import end_tasks
from anabranch.errors import ServerError
from anabranch.queue.server.embedded import MALLOC, watchdog_command
from anabranch.queue.server.tls_front import certificate

log = logging.getLogger("anabranch.server")

START_S = 120.0  # Imports can be this slow on a busy or networked disk. A proxy that exits is noticed at once.
FIRST_WAIT_S = 0.1
MAX_WAIT_S = 10.0


class Front:
    """The TLS proxy process. `ports` lists its listening ports in the order of `port_pairs`."""

    title = "the TLS proxy"
    module = "anabranch.queue.server.tls_front"
    log_name = "encryption.log"
    arguments: Sequence[str] = ()  # follow the ports on the command line

    def __init__(self, folder: Path, host: str, port_pairs: Sequence[tuple[int | None, int]]) -> None:
        """`port_pairs` pairs each listening port (None for any) with the port of the server behind it."""
        self.certificate = certificate(folder)
        self.ports = [port or 0 for port, _ in port_pairs]
        self.pid = 0
        self.on_error: Callable[[str | None], None] = lambda error: None  # receives an error, or None on recovery
        self._servers = [server for _, server in port_pairs]
        self._folder = folder
        self._host = host
        self._process: Process | None = None

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Front]:
        """Run the proxy during the block. Raises `ServerError` if it cannot listen."""
        try:
            await self._start()
            keeping = asyncio.create_task(self._keep_running(), name="keep up encryption")
            try:
                yield self
            finally:
                await end_tasks(keeping)
        finally:
            await self._end()

    async def _start(self) -> None:
        port_pairs = [f"{port}:{server}" for port, server in zip(self.ports, self._servers, strict=True)]
        command = [sys.executable, "-m", self.module, str(self._folder), self._host, *port_pairs, *self.arguments]
        with (self._folder / self.log_name).open("wb") as errors:
            process = await asyncio.create_subprocess_exec(
                *watchdog_command(command),
                stdin=PIPE,
                stdout=PIPE,
                stderr=errors,
                start_new_session=True,
                env=os.environ | MALLOC,  # halves the CPU time: TLS allocates 256 KiB for each 16 KiB read
            )
        self._process = process
        assert process.stdout is not None
        try:
            async with asyncio.timeout(START_S):
                output = [await process.stdout.readline() for _ in range(2)]  # its pid, its ports
        except TimeoutError:
            await self._end()
            raise ServerError(
                f"no member can connect: {self.title} did not start within {START_S:g} s. "
                "This machine or its disk may be overloaded"
            ) from None
        if not output[1]:
            await self._end()
            lines = (self._folder / self.log_name).read_text(errors="replace").strip().splitlines()
            reason = lines[-1] if lines else f"{self.title} did not start"
            raise ServerError(f"no member can connect: {reason}")
        self.pid = int(output[0])
        self.ports = [int(port) for port in output[1].split()]

    async def _keep_running(self) -> None:
        """Restart the proxy whenever it exits. Members reconnect automatically."""
        while True:
            assert self._process is not None
            assert self._process.stdout is not None
            async for line in self._process.stdout:  # It prints each error, and an empty line when it has recovered.
                self.on_error(f"{self.title} {line.decode(errors='replace').strip()}" if line.strip() else None)
            status = await self._process.wait()
            log.warning("%s exited with status %d: restarting it", self.title, status)
            wait_s = FIRST_WAIT_S
            while True:
                try:
                    await self._start()
                    break
                except (ServerError, OSError) as error:
                    self.on_error(f"{error}; trying again")
                    await asyncio.sleep(wait_s)
                    wait_s = min(2 * wait_s, MAX_WAIT_S)
            self.on_error(None)

    async def _end(self) -> None:
        process = self._process
        if process is None:
            return
        if process.returncode is None:
            with suppress(ProcessLookupError):
                process.terminate()
        if process.stdin is not None:
            process.stdin.close()
        await process.wait()
