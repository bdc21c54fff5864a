"""The machines that the launchers of `launch --on` have announced (`queue/protocol/host.py`).

They are only shown. No decision of the host depends on them.
"""

from __future__ import annotations

import asyncio
import logging
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from anabranch.errors import AnabranchError
from anabranch.host.jobs.visitors import VISIT_ID
from anabranch.queue.client.connection import OUTAGE
from anabranch.queue.client.retries import STALL
from anabranch.queue.protocol.host import REPEAT_S, SILENT_S, VISIT_BYTES, Announcement, MachineState
from anabranch.queue.protocol.keys import Keys

if TYPE_CHECKING:
    from redis.asyncio import Redis

log = logging.getLogger("anabranch.run")

MOST = 64
MOST_OF_A_NAME = 16  # announcements at a time
_RETRY_S = 0.2


@dataclass(frozen=True)
class _Heard:
    machines: list[MachineState]
    at: float


class Announcements:
    def __init__(self, redis: Redis, keys: Keys) -> None:
        self._redis = redis
        self._keys = keys
        self._heard: dict[str, _Heard] = {}
        self.launch_folder = ""  # of the launch that has started this host, if one has

    async def listen(self) -> None:
        """Run until cancelled."""
        while True:
            pubsub = self._redis.pubsub()
            try:
                await pubsub.subscribe(self._keys.announcements)
                while True:
                    message = await pubsub.get_message(ignore_subscribe_messages=True, timeout=REPEAT_S)
                    if message is not None:
                        await self._read(message["data"].decode(errors="replace"))
            except (AnabranchError, *STALL) as error:
                log.debug("announced machines cannot be heard: %s", error)
                await asyncio.sleep(_RETRY_S)
            finally:
                with suppress(*OUTAGE):
                    await pubsub.aclose()  # type: ignore[no-untyped-call]

    async def _read(self, id_: str) -> None:
        self._forget_silent()
        if not VISIT_ID.fullmatch(id_) or not self._has_room(id_):
            return
        data = await self._redis.getrange(self._keys.visit(id_), 0, VISIT_BYTES)
        try:
            announcement = Announcement.model_validate_json(data)
        except ValueError:  # Its launcher has withdrawn it, or is of a later release.
            self._heard.pop(id_, None)
            return
        self._heard[id_] = _Heard(announcement.machines, time.monotonic())
        if announcement.launch_folder and _name_in(id_) == Announcement.OWNER:
            self.launch_folder = announcement.launch_folder

    def _has_room(self, id_: str) -> bool:
        if id_ in self._heard:
            return True
        of_name = [one for one in self._heard if _name_in(one) == _name_in(id_)]
        return len(self._heard) < MOST and len(of_name) < MOST_OF_A_NAME

    def _forget_silent(self) -> None:
        oldest = time.monotonic() - SILENT_S
        self._heard = {id_: one for id_, one in self._heard.items() if one.at > oldest}

    def shown(self, most: int) -> list[dict[str, Any]]:
        """Describe the machines for the page. Those that train come last, since it also lists them as workers."""
        self._forget_silent()
        machines = [machine for heard in self._heard.values() for machine in heard.machines]
        machines.sort(key=lambda machine: machine.state == "training")
        return [machine.model_dump() for machine in machines[:most]]


def _name_in(id_: str) -> str:
    return id_.partition(":")[0]
