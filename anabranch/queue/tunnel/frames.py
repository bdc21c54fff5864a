"""The framing at both ends of a tunnel: one WebSocket carries one byte stream in binary messages."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import suppress
from typing import Any

from aiohttp import ClientError, ClientWebSocketResponse, WSMsgType, web

from anabranch._util.loops import end_tasks

READ_BYTES = 256 * 1024  # the most stream data in one message
MESSAGE_BYTES = 2 * READ_BYTES  # the receiver's limit, which leaves room for TLS overhead
CLOSE_S = 2.0

WebSocket = ClientWebSocketResponse | web.WebSocketResponse


async def received(socket: WebSocket) -> AsyncIterator[bytes]:
    """Yield the stream until the peer closes it or sends a message that is not binary."""
    while (message := await socket.receive()).type is WSMsgType.BINARY:
        yield message.data


async def carry(socket: WebSocket, *jobs: Coroutine[Any, Any, None]) -> None:
    """Run the jobs of a connection until the first one ends, then close it. The Redis client handles the loss."""
    tasks = [asyncio.create_task(job, name="tunnel") for job in jobs]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await end_tasks(*tasks)
    with suppress(OSError, ClientError):
        async with asyncio.timeout(CLOSE_S):
            await socket.close()
        done.pop().result()
