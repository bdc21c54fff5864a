"""Confirms that acknowledged writes have reached the server's disk, before a command reports success.

A server acknowledges a write even if it then fails to append it. With its append-only file suspended, it keeps
writes only in memory, and the synchronizer can restore only the run's own state from there.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from anabranch.errors import CommandRefused, ServerError

if TYPE_CHECKING:
    from redis.asyncio import Redis

POSTPONED_S = 3.0  # A server postpones appending for at most 2 s while its disk is busy.
_POLL_S = 0.02


class NotStored(ServerError):
    """A change is in effect but not on the Redis server's disk, so a restart could undo it."""


async def confirm_appended(redis: Redis) -> None:
    """Raise `NotStored` if the append-only file is on, but lacks earlier writes."""
    deadline = time.monotonic() + POSTPONED_S
    while (info := await _persistence(redis)).get("aof_enabled"):
        if info.get("aof_last_write_status", "ok") != "ok":
            raise NotStored("the server cannot write its append-only file")
        if not info.get("aof_buffer_length") or time.monotonic() >= deadline:
            return
        await asyncio.sleep(_POLL_S)


async def confirm_stored(redis: Redis) -> None:
    """Like `confirm_appended`, but also renew the snapshot of a server that may restart from one."""
    await confirm_appended(redis)
    settings: Any = {}
    with suppress(CommandRefused):  # Managed servers block CONFIG.
        settings = await redis.config_get("shutdown-on-sigterm")
    if "save" not in str(settings.get("shutdown-on-sigterm", "")).split():  # set when a suspension begins
        return
    while True:
        await _when_idle(redis)  # A snapshot in progress may lack the writes.
        try:
            await redis.bgsave(schedule=False)
            break
        except CommandRefused as error:
            if "in progress" not in str(error) and "child process" not in str(error):
                raise NotStored(f"the server cannot save a snapshot ({error})") from None
    if (await _when_idle(redis)).get("rdb_last_bgsave_status", "ok") != "ok":
        raise NotStored("the server cannot write its snapshot")


async def _when_idle(redis: Redis) -> dict[str, Any]:
    while True:
        info = await _persistence(redis)
        if not (info.get("rdb_bgsave_in_progress") or info.get("aof_rewrite_in_progress")):
            return info
        await asyncio.sleep(_POLL_S)


async def _persistence(redis: Redis) -> dict[str, Any]:
    with suppress(CommandRefused):  # Without the permission, nothing can be confirmed.
        return dict(await redis.info("persistence"))
    return {}
