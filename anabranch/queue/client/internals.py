"""All uses of redis-py's private attributes: sockets, TLS, tunnels, and a limit for untrusted replies."""

from __future__ import annotations

import asyncio
import inspect
import ssl
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from functools import cache
from typing import Any

from redis.asyncio.connection import AbstractConnection, DefaultParser
from redis.exceptions import ConnectionError as RedisConnectionError

from anabranch.errors import ReplyTooLong
from anabranch.queue.client.tls_contexts import TlsOptions, shared_context
from anabranch.queue.client.url import Address


def socket_of(connection: Any) -> Any:
    """Return a blocking connection's socket, or None if it is disconnected."""
    return connection._sock


def tls_of(connection: Any) -> Any:
    """Return an asyncio connection's `ssl.SSLObject`."""
    return connection._writer.get_extra_info("ssl_object")


@cache
def without_library_name() -> dict[str, Any]:
    """Return the options with which redis-py does not tell the server its own name and version.

    For each new connection, that would take a round trip and a search of the installed packages.
    """
    if "driver_info" in inspect.signature(AbstractConnection).parameters:
        return {"driver_info": None}
    return {"lib_name": None, "lib_version": None}


def with_checked_writes(kind: type[Any]) -> type[Any]:
    """Derive an asyncio connection class for which a closed socket is an outage. uvloop raises `RuntimeError`."""

    class CheckedWriteConnection(kind):  # type: ignore[misc]
        async def send_packed_command(self, *arguments: Any, **options: Any) -> None:
            try:
                await super().send_packed_command(*arguments, **options)
            except RuntimeError as error:
                if "the handler is closed" not in str(error):
                    raise
                raise RedisConnectionError("Connection closed by server.") from error

    return CheckedWriteConnection


def _tls_context(connection: Any, *, is_pinned: bool) -> ssl.SSLContext:
    options = TlsOptions(
        verify_mode=ssl.CERT_NONE if is_pinned else connection.cert_reqs,
        check_hostname=connection.check_hostname,
        ca_certs=connection.ca_certs,
        certfile=connection.certfile,
        keyfile=connection.keyfile,
    )
    return shared_context(options)


def with_shared_tls(kind: type[Any], *, is_pinned: bool) -> type[Any]:
    """Derive an asyncio connection class with a shared TLS context. Its owner checks a pinned certificate."""

    class SharedTlsConnection(kind):  # type: ignore[misc]
        def _connection_arguments(self) -> Any:
            self.ssl_context.context = _tls_context(self, is_pinned=is_pinned)
            return super()._connection_arguments()

    return SharedTlsConnection


def with_shared_tls_blocking(kind: type[Any], *, is_pinned: bool) -> type[Any]:
    """Like `with_shared_tls`, for blocking connections."""

    class BlockingSharedTlsConnection(kind):  # type: ignore[misc]
        def _wrap_socket_with_ssl(self, sock: Any) -> Any:
            return _tls_context(self, is_pinned=is_pinned).wrap_socket(sock, server_hostname=self.host)

    return BlockingSharedTlsConnection


def tunneled(kind: type[Any], open_tunnel: Callable[[], Future[Address]]) -> type[Any]:
    """Derive an asyncio connection class that opens a new tunnel whenever it connects."""

    class TunneledConnection(kind):  # type: ignore[misc]
        async def _connect(self) -> None:
            with _redirected(self, await asyncio.wrap_future(open_tunnel())):
                await super()._connect()

    return TunneledConnection


def tunneled_blocking(kind: type[Any], open_tunnel: Callable[[], Future[Address]]) -> type[Any]:
    """Like `tunneled`, for blocking connections."""

    class BlockingTunneledConnection(kind):  # type: ignore[misc]
        def _connect(self) -> Any:
            with _redirected(self, open_tunnel().result()):
                return super()._connect()

    return BlockingTunneledConnection


@contextmanager
def _redirected(connection: Any, address: Address) -> Iterator[None]:
    """Change the address only while connecting, so that error messages name the public one."""
    public = connection.host, connection.port
    connection.host, connection.port = address
    try:
        yield
    finally:
        connection.host, connection.port = public


class _Metered:
    """A stream wrapper that limits the bytes read per reply."""

    def __init__(self, stream: Any, most_bytes: int) -> None:
        self._stream = stream
        self._most = most_bytes
        self.left = most_bytes

    async def read(self, size: int) -> bytes:
        data: bytes = await self._stream.read(size)
        self.left -= len(data)
        if self.left < 0:
            raise ReplyTooLong(f"a reply of more than {self._most:,} bytes: the rest was not read")
        return data

    def begin(self) -> None:
        self.left = self._most

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def limited_parser(most_bytes: int) -> type[Any]:
    """redis-py's parser, which closes the connection instead of taking a longer reply."""

    class SizeLimitedReplyParser(DefaultParser):  # type: ignore[misc, valid-type]
        def on_connect(self, connection: Any) -> None:
            super().on_connect(connection)
            self._stream: Any = _Metered(self._stream, most_bytes)

        async def read_response(self, *arguments: Any, **options: Any) -> Any:
            reply = await super().read_response(*arguments, **options)
            self._stream.begin()  # not before: a reply may come in parts, with a timeout between them
            return reply

    return SizeLimitedReplyParser
