"""Limits the number and lifetime of the gateway's unauthenticated connections."""

from __future__ import annotations

import asyncio

from aiohttp.web import RequestHandler

MAX_PENDING = 256
LOGIN_S = 15.0


class Pending:
    """Connections that have not authenticated yet. Behind a proxy all have the same address, so the limit is global.
    The oldest connection makes room for a new one, because idle connections could otherwise lock workers out."""

    def __init__(self) -> None:
        self._deadlines: dict[RequestHandler, asyncio.TimerHandle] = {}

    def add(self, connection: RequestHandler) -> RequestHandler:
        if connection not in self._deadlines:
            if len(self._deadlines) >= MAX_PENDING:
                self._drop(next(iter(self._deadlines)))
            self._deadlines[connection] = asyncio.get_running_loop().call_later(LOGIN_S, self._drop, connection)
        return connection

    def release(self, connection: RequestHandler) -> None:
        deadline = self._deadlines.pop(connection, None)
        if deadline is not None:
            deadline.cancel()

    def _drop(self, connection: RequestHandler) -> None:
        self.release(connection)
        if connection.transport is not None:
            connection.transport.abort()
