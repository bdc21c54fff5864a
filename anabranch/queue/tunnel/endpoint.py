"""The host's end of a tunnel. It terminates the pinned TLS itself, to see whether the server accepts the password."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from aiohttp import web

from anabranch.queue.client.url import Address
from anabranch.queue.tunnel.frames import MESSAGE_BYTES, READ_BYTES, carry, received
from anabranch.queue.tunnel.pending import Pending

PING_S = 20.0  # Proxies commonly close a connection after 60 s of silence.
_RECORD_BYTES = 16 * 1024
_ACCEPTED = b"+OK\r\n"  # the reply to AUTH; without a password only QUIT gets it, which also disconnects


async def serve_tunnel(
    server: Address, context: ssl.SSLContext, pending: Pending, request: web.Request
) -> web.StreamResponse:
    """Connect a WebSocket to `server`. Nothing in the request can select another address."""
    pending.add(request.protocol)  # A proxy may reuse a connection that another client has authenticated.
    socket = web.WebSocketResponse(compress=False, max_msg_size=MESSAGE_BYTES)
    if not socket.can_prepare(request):
        raise web.HTTPUpgradeRequired(text="expected a WebSocket: the proxy must forward the Upgrade header\n")
    try:
        reader, writer = await asyncio.open_connection(*server, limit=READ_BYTES)
    except OSError:
        raise web.HTTPServiceUnavailable(text="the run's server is down\n") from None
    try:
        await socket.prepare(request)
        tunnel = _Tunnel(socket, context)
        authenticated = partial(pending.release, request.protocol)
        await carry(socket, tunnel.requests(writer), tunnel.replies(reader, authenticated), tunnel.keep_alive())
    finally:
        writer.close()
    return socket


class _Tunnel:
    """A TLS server connection whose records are sent in WebSocket messages."""

    def __init__(self, socket: web.WebSocketResponse, context: ssl.SSLContext) -> None:
        self._socket = socket
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)

    async def requests(self, writer: asyncio.StreamWriter) -> None:
        async for data in received(self._socket):
            self._incoming.write(data)
            records = []
            ended = False
            with suppress(ssl.SSLWantReadError):  # Reading also advances the handshake.
                while record := self._tls.read(_RECORD_BYTES):
                    records.append(record)
                ended = True
            if writer.is_closing():
                return
            writer.write(b"".join(records))
            if ended:
                return
            await self._flush()
            await writer.drain()

    async def replies(self, reader: asyncio.StreamReader, authenticated: Callable[[], None]) -> None:
        """Forward replies. A connection whose first command is not a successful AUTH gets no second reply."""
        first = await reader.readline()
        if first == _ACCEPTED:
            authenticated()
        await self._send(first)
        while first == _ACCEPTED and (data := await reader.read(READ_BYTES)):
            await self._send(data)

    async def keep_alive(self) -> None:
        """Ping without a deadline, because on a slow link the answer queues behind megabytes of payload."""
        while True:
            await asyncio.sleep(PING_S)
            await self._socket.ping()

    async def _send(self, data: bytes) -> None:
        self._tls.write(data)
        await self._flush()

    async def _flush(self) -> None:
        data = self._outgoing.read()
        if data:
            await self._socket.send_bytes(data)
