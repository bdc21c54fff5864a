"""All uses of redis-py's private attributes: socket access, and a size limit for untrusted stream replies."""

from __future__ import annotations

from typing import Any

from redis.asyncio.connection import DefaultParser

from anabranch.errors import ReplyTooLong


def socket_of(connection: Any) -> Any:
    """Return a blocking connection's socket, or None if it is disconnected."""
    return connection._sock


def tls_of(connection: Any) -> Any:
    """Return an asyncio connection's `ssl.SSLObject`."""
    return connection._writer.get_extra_info("ssl_object")


class _Metered:
    """A stream wrapper that limits the bytes read per reply."""

    def __init__(self, stream: Any, most_bytes: int) -> None:
        self._stream = stream
        self._most = self.left = most_bytes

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

    class Limited(DefaultParser):  # type: ignore[misc, valid-type]
        def on_connect(self, connection: Any) -> None:
            super().on_connect(connection)
            self._stream: Any = _Metered(self._stream, most_bytes)

        async def read_response(self, *arguments: Any, **options: Any) -> Any:
            reply = await super().read_response(*arguments, **options)
            self._stream.begin()  # not before: a reply may come in parts, with a timeout between them
            return reply

    return Limited
