"""Per-member storage quotas, so that one member cannot block all rounds by filling the server.

Once the server is half full, a member over its quota has its data deleted. Repeated violations revoke its invitation.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from anabranch.errors import ServerError
from anabranch.orchestrator.context import Context
from anabranch.orchestrator.core.events import Event, Troubled
from anabranch.queue.client.access import end, invited
from anabranch.queue.client.connection import at_slot, extra_slots_of
from anabranch.queue.client.retries import REPLY_S, STALL
from anabranch.queue.client.runs import held_by_members, unlink

if TYPE_CHECKING:
    from redis.asyncio import Redis

log = logging.getLogger("anabranch.synchronizer")

LOOK_EVERY_S = 1.0
ENFORCED_FROM_SHARE = 0.5  # share of server memory above which quotas are enforced
#: The quota. Per parameter, optimizer state for a peer takes 8 bytes, the initial model and a contribution take 4
#: each, and several contributions may be pending.
MIN_BYTES = 64 * 2**20
BYTES_PER_PARAMETER = 32
VIOLATIONS_UNTIL_REVOKED = 3  # violations within `FORGIVEN_S`
FORGIVEN_S = 60.0


class PayloadQuotas:
    def __init__(self, context: Context, events: asyncio.Queue[Event], parameters: Callable[[], int]) -> None:
        self._context = context
        self._events = events
        self._parameters = parameters
        self._times = Counter[str]()
        second = context.open_second("shares")
        if second is None:
            self._servers = [context.redis]
        else:
            self._servers = [context.redis, second]
        self._servers += [at_slot(context.redis, slot) for slot in extra_slots_of(context.redis)]

    async def watch(self) -> None:
        looks = 0
        while True:
            for redis in self._servers:
                with suppress(ServerError, *STALL):  # Other tasks report server errors.
                    async with asyncio.timeout(REPLY_S):
                        await self._look(redis)
            looks += 1
            if looks * LOOK_EVERY_S >= FORGIVEN_S:
                looks = 0
                self._times.clear()
            await asyncio.sleep(LOOK_EVERY_S)

    async def _look(self, redis: Redis) -> None:
        parameters = self._parameters()
        if not parameters or _full(await redis.info("memory")) < ENFORCED_FROM_SHARE:
            return
        allowed = MIN_BYTES + BYTES_PER_PARAMETER * parameters
        for name, held in (await held_by_members(redis, self._context.keys)).items():
            if held.size <= allowed:
                continue
            await unlink(redis, held.names)
            self._times[name] += 1
            message = (
                f"{name} had {held.size / 1e6:,.0f} MB on the server, and a member's quota is {allowed / 1e6:,.0f} MB"
            )
            message += ": its data was deleted"
            if self._times[name] >= VIOLATIONS_UNTIL_REVOKED and await self._end(name):
                message += ", and its invitation was revoked"
            self._events.put_nowait(Troubled(message))

    async def _end(self, name: str) -> bool:
        """Revoke a member's invitations and return whether it had any. The run's password cannot be revoked."""
        found = False
        for redis in self._servers:
            theirs = [
                invitation for invitation in await invited(redis, self._context.keys.run) if invitation.name == name
            ]
            await end(redis, theirs)
            found = found or bool(theirs)
        return found


def _full(info: dict[str, Any]) -> float:
    """Share of the server's limit; without one, of its machine's memory."""
    used = int(info.get("used_memory", 0)) - int(info.get("mem_not_counted_for_evict", 0))
    limit = int(info.get("maxmemory", 0)) or int(info.get("total_system_memory", 0))
    if not limit:
        return 0.0
    return used / limit
