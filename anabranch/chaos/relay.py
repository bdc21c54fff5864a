"""One worker's link to the server: a relay on loopback that can be cut and slowed.

Bytes that are under way when it is cut arrive later, as with a real partition, whose packets are sent again.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress

SLOW_BYTES_PER_S = 125_000.0  # 1 Mbit/s
SLOW_DELAY_S = 0.1  # per chunk


class Relay:
    """A TCP proxy with which a chaos test cuts or slows all connections of one worker."""

    def __init__(self, host: str, port: int) -> None:
        self._upstream = host, port
        self._whole = asyncio.Event()
        self._whole.set()
        self.slow = False

    async def open(self, stack: AsyncExitStack) -> int:
        """Relay until the stack closes; the port to connect to."""
        server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        stack.callback(server.close)
        port: int = server.sockets[0].getsockname()[1]
        return port

    def cut(self) -> None:
        self._whole.clear()

    def mend(self) -> None:
        self._whole.set()

    async def _serve(self, near_in: asyncio.StreamReader, near_out: asyncio.StreamWriter) -> None:
        far_out = None
        with suppress(OSError):  # either end may be killed at any moment
            await self._whole.wait()
            far_in, far_out = await asyncio.open_connection(*self._upstream)
            pumps = [asyncio.create_task(self._pump(*ends)) for ends in ((near_in, far_out), (far_in, near_out))]
            await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
            for pump in pumps:
                pump.cancel()
            await asyncio.gather(*pumps, return_exceptions=True)
        for end in (near_out, far_out):
            if end is not None:
                end.close()

    async def _pump(self, source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        while data := await source.read(1 << 14):
            await self._whole.wait()
            if self.slow:
                await asyncio.sleep(SLOW_DELAY_S + len(data) / SLOW_BYTES_PER_S)
            target.write(data)
            await target.drain()
