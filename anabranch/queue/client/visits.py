"""A program's side of a visit to the host (`queue/protocol/host.py`)."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import suppress
from typing import TYPE_CHECKING

from pydantic import BaseModel, ValidationError

from anabranch.errors import AnabranchError, CommandRefused, MalformedMessage
from anabranch.queue.client.retries import STALL
from anabranch.queue.protocol.host import IDLE, SILENT_S, Announcement, Answer, Notice, Visit
from anabranch.queue.protocol.keys import Keys

if TYPE_CHECKING:
    from redis.asyncio import Redis


LEAVE_S = 2.0  # after which the host is left to notice the silence


async def read_notice(redis: Redis, keys: Keys) -> Notice | None:
    """Return None if the run has no host: its synchronizer is on its own."""
    try:
        return _parse(Notice, await redis.get(keys.host))
    except CommandRefused as error:
        if error.code != "NOPERM":
            raise
        return None


class Visitor:
    """The client with which a launcher or script shows the host that it is present, and asks for its job."""

    def __init__(self, redis: Redis, keys: Keys, name: str, visit: Visit) -> None:
        self._redis = redis
        self._keys = keys
        self._data = visit.model_dump_json()
        self._id = f"{name}:{secrets.token_hex(8)}"

    async def repeat(self, *, idle: bool = False) -> None:
        """Say that the visit lasts. It is stored again if the server has lost it."""
        key = self._keys.visit(self._id)
        ttl_ms = int(1000 * SILENT_S)
        if not await self._redis.pexpire(key, ttl_ms):
            await self._redis.set(key, self._data, px=ttl_ms)
        await self._redis.publish(self._keys.visits, self._id + IDLE * idle)

    async def answer(self) -> Answer | None:
        return _parse(Answer, await self._redis.get(self._keys.answer(self._id)))

    async def leave(self) -> None:
        with suppress(CommandRefused, *STALL):
            async with asyncio.timeout(LEAVE_S):
                await self._redis.unlink(self._keys.visit(self._id))
                await self._redis.publish(self._keys.visits, self._id)


class Announcer:
    """Tells the host about the machines of `launch --on`."""

    def __init__(self, redis: Redis, keys: Keys, announcement_id: str) -> None:
        self._redis = redis
        self._keys = keys
        self._id = announcement_id

    async def send(self, announcement: Announcement) -> None:
        await self._redis.set(self._keys.visit(self._id), announcement.model_dump_json(), ex=int(SILENT_S))
        await self._redis.publish(self._keys.announcements, self._id)

    async def withdraw(self) -> None:
        with suppress(AnabranchError, *STALL):
            async with asyncio.timeout(LEAVE_S):
                await self._redis.unlink(self._keys.visit(self._id))
                await self._redis.publish(self._keys.announcements, self._id)


def _parse[M: BaseModel](kind: type[M], data: bytes | str | None) -> M | None:
    try:
        if data is None:
            return None
        return kind.model_validate_json(data)
    except ValidationError:
        raise MalformedMessage(f"the host's {kind.__name__.lower()} cannot be read: install its release") from None
