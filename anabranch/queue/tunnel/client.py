"""The worker's end of a tunnel.

redis-py and the payload threads need a real socket. Each connection therefore gets a thread that opens a WebSocket,
accepts one loopback connection, and copies between the two. It only ever sees TLS records.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from concurrent.futures import Future
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass

import aiohttp
from redis.exceptions import ConnectionError as RedisConnectionError

from anabranch._util.loops import run_async
from anabranch.errors import UsageError
from anabranch.queue.client.url import Address
from anabranch.queue.tunnel.frames import MESSAGE_BYTES, READ_BYTES, WebSocket, carry, received

OPEN_S = 8.0  # shorter than the callers' timeouts, so that they can report the cause


def open_tunnel(endpoint: str) -> Future[Address]:
    """Connect to a WebSocket URL. The result is a local address that accepts one connection."""
    proxy = proxy_for(endpoint)
    opened = Future[Address]()
    opened.set_running_or_notify_cancel()  # A cancelled waiter must not cancel the future.

    def work() -> None:
        try:
            run_async(_forward(endpoint, proxy, opened))
        except Exception as error:
            if opened.done():
                raise
            if proxy:
                route = f" through the proxy {urlsplit(proxy).netloc.rpartition('@')[2]}"
            else:
                route = ""
            opened.set_exception(RedisConnectionError(f"cannot open {endpoint}{route}: {_cause(error)}"))

    threading.Thread(target=work, name="anabranch tunnel", daemon=True).start()
    return opened


def proxy_for(endpoint: str) -> str | None:
    """Apply `https_proxy`, `http_proxy` and `no_proxy`. aiohttp's `trust_env` would also send `.netrc` passwords."""
    parts = urlsplit(endpoint)
    scheme = parts.scheme.replace("ws", "http")
    proxy = getproxies().get(scheme)
    if not proxy or proxy_bypass(parts.netloc):
        return None
    proxy = proxy if "://" in proxy else f"http://{proxy}"
    with suppress(ValueError):
        found = urlsplit(proxy)
        if found.scheme in ("http", "https") and found.hostname and found.port != 0 and "@" not in found.path:
            return proxy
    if "@" in proxy:
        shown = f"{proxy.partition('://')[0]}://***@{proxy.rpartition('@')[2]}"
    else:
        shown = proxy
    raise UsageError(
        f"{scheme}_proxy = {shown!r}: expected http://[user:password@]host:port with a percent-encoded password; "
        f"to connect directly, add {parts.hostname} to no_proxy"
    )


def _cause(error: Exception) -> str:
    """Describe a failure. aiohttp's own text for an HTTP status may contain the proxy's password."""
    if isinstance(error, aiohttp.ClientHttpProxyError):
        return f"the proxy answered HTTP {error.status}; check https_proxy and its credentials"
    if isinstance(error, aiohttp.ClientResponseError):
        return f"HTTP {error.status}; the address must forward WebSocket upgrades to `anabranch up --public-url`"
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        reason = getattr(error.certificate_error, "verify_message", "verification failed")
        return f"its HTTPS certificate is not trusted ({reason}); set SSL_CERT_FILE to the issuer's certificate"
    return str(error) or f"no answer in {OPEN_S:g} s"


async def _forward(endpoint: str, proxy: str | None, opened: Future[Address]) -> None:
    async with aiohttp.ClientSession() as session:
        async with asyncio.timeout(OPEN_S):
            remote: Any = await session.ws_connect(endpoint, proxy=proxy, max_msg_size=MESSAGE_BYTES)
        try:
            reader, writer = await _accept(opened)
        except TimeoutError:  # The caller was cancelled.
            await remote.close()
            return
        try:
            await carry(remote, _upload(reader, remote), _download(remote, writer))
        finally:
            writer.transport.abort()


async def _accept(opened: Future[Address]) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        opened.set_result(listener.getsockname())
        async with asyncio.timeout(OPEN_S):
            local, _ = await asyncio.get_running_loop().sock_accept(listener)
    local.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return await asyncio.open_connection(sock=local, limit=READ_BYTES)


async def _upload(reader: asyncio.StreamReader, remote: WebSocket) -> None:
    while data := await reader.read(READ_BYTES):
        await remote.send_bytes(data)


async def _download(remote: WebSocket, writer: asyncio.StreamWriter) -> None:
    async for data in received(remote):
        if writer.is_closing():
            return
        writer.write(data)
        await writer.drain()
