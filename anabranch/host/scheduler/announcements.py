"""The machines that the launchers of `launch --on` have announced (`queue/protocol/host.py`).

They are only shown, except that the host of a launch waits for its launcher's last one.
"""

from __future__ import annotations

import asyncio
import json
import logging
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from anabranch.errors import AnabranchError
from anabranch.host.scheduler.visitors import VISIT_ID, name_in
from anabranch.queue.client.connection import OUTAGE
from anabranch.queue.client.retries import STALL
from anabranch.queue.protocol.host import (
    MACHINES_ANNOUNCED,
    REPEAT_S,
    SILENT_S,
    VISIT_BYTES,
    Announcement,
    MachineState,
    ScriptCurves,
    ScriptFile,
)
from anabranch.queue.protocol.keys import Keys

if TYPE_CHECKING:
    from redis.asyncio import Redis

log = logging.getLogger("anabranch.run")

MAX_ANNOUNCEMENTS = 64
MAX_ANNOUNCEMENTS_PER_NAME = 16
_RETRY_S = 0.2


@dataclass(frozen=True)
class _ReceivedAnnouncement:
    machines: list[MachineState]
    script_files: list[ScriptFile]
    at: float


class Announcements:
    """Each launcher's latest report on its machines, for the status page. The host runs `listen` in a task."""

    def __init__(self, redis: Redis, keys: Keys) -> None:
        self._redis = redis
        self._keys = keys
        self._received: dict[str, _ReceivedAnnouncement] = {}
        self.launch_folder = ""  # of the launch that has started this host, if one has
        self.heading: dict[str, Any] | None = None  # of that launch
        self.script_curves = ScriptCurves()
        self._last: Announcement | None = None  # of that launch, once it has ended

    @property
    def ending(self) -> dict[str, Any] | None:
        """How the launch that has started this host has ended."""
        return self._last.ending.model_dump() if self._last is not None and self._last.ending is not None else None

    @property
    def awaits_ending(self) -> bool:
        """Whether that launch's launcher is there, and will say how it has ended."""
        self._forget_silent()
        is_there = any(name_in(visit_id) == Announcement.OWNER for visit_id in self._received)
        return is_there and bool(self.launch_folder) and self._last is None

    async def listen(self) -> None:
        """Follow the announcements until cancelled."""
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
                    await pubsub.aclose()

    async def _read(self, visit_id: str) -> None:
        self._forget_silent()
        if not VISIT_ID.fullmatch(visit_id) or not self._has_room(visit_id):
            return
        data = await self._redis.getrange(self._keys.visit(visit_id), 0, VISIT_BYTES)
        try:
            announcement = Announcement.model_validate_json(data)
        except ValueError:  # Its launcher has withdrawn it, or is of a later release.
            is_own = self.heading and name_in(visit_id) == Announcement.OWNER
            if self._received.pop(visit_id, None) and is_own and self._last is None:
                await self._redis.unlink(self._keys.host_launch)
            return
        self._received[visit_id] = _ReceivedAnnouncement(
            announcement.machines, announcement.script_files, time.monotonic()
        )
        if announcement.launch_folder and name_in(visit_id) == Announcement.OWNER:
            await self._note_own_launch(announcement)

    async def _note_own_launch(self, announcement: Announcement) -> None:
        self.launch_folder = announcement.launch_folder
        self.script_curves = announcement.script_curves or self.script_curves
        self._last = announcement if announcement.ending is not None else None
        if announcement.heading is not None:
            self.heading = announcement.heading.model_dump()
            for_status = {"launch": self.heading, "fleet": self.shown(MACHINES_ANNOUNCED), "ending": self.ending}
            await self._redis.set(self._keys.host_launch, json.dumps(for_status), ex=int(SILENT_S))

    def _has_room(self, visit_id: str) -> bool:
        if visit_id in self._received:
            return True
        of_name = [other for other in self._received if name_in(other) == name_in(visit_id)]
        return len(self._received) < MAX_ANNOUNCEMENTS and len(of_name) < MAX_ANNOUNCEMENTS_PER_NAME

    def _forget_silent(self) -> None:
        oldest = time.monotonic() - SILENT_S
        self._received = {visit_id: received for visit_id, received in self._received.items() if received.at > oldest}

    def script_files(self) -> list[dict[str, Any]]:
        """Describe the script's latest files for the page. An invited member cannot add any."""
        self._forget_silent()
        own = [received for visit_id, received in self._received.items() if name_in(visit_id) == Announcement.OWNER]
        return [file.model_dump() for received in own for file in received.script_files]

    def shown(self, limit: int) -> list[dict[str, Any]]:
        """Describe the machines for the page. Those that train come last, since they need no attention."""
        self._forget_silent()
        machines = [machine for received in self._received.values() for machine in received.machines]
        if self._last is not None:
            machines = list(self._last.machines)
        machines.sort(key=lambda machine: machine.state == "training")
        return [machine.shown() for machine in machines[:limit]]
