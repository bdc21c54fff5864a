"""The programs that are present on the host, and the requests of their scripts (`queue/protocol/host.py`)."""

from __future__ import annotations

import asyncio
import logging
import math
import re
import time
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from anabranch._version import VERSION
from anabranch.errors import AnabranchError
from anabranch.host.scheduler.assignment import Comparisons
from anabranch.queue.client.connection import OUTAGE
from anabranch.queue.client.retries import STALL
from anabranch.queue.protocol.host import (
    IDLE,
    REPEAT_S,
    SILENT_S,
    VISIT_BYTES,
    Answer,
    AssignmentRequest,
    Visit,
    without_aliases,
)
from anabranch.queue.protocol.keys import Keys

if TYPE_CHECKING:
    from redis.asyncio import Redis

log = logging.getLogger("anabranch.run")

MAX_VISITS = 4096
MAX_VISITS_PER_NAME = 32
JOIN_S = 60.0  # for which a job is kept for a script that was told to join it
_RETRY_S = 0.2
VISIT_ID = re.compile(r"[\w.-]{1,64}:[0-9a-f]{16}", re.ASCII)


@dataclass
class KnownVisitor:
    """The host's record of a connected launcher, or of a script that asks for its job."""

    id: str
    visit: Visit
    seen_at: float
    answer: Answer | None = None
    idle: bool = False  # Its program seems to hang.
    state: str = "loading"  # of a launcher: also waiting, training or between
    detail: str = ""
    since: float = field(default_factory=time.monotonic)
    member: str = ""  # the name under which a launcher's script has asked last
    comparisons: Comparisons | None = None

    @property
    def name(self) -> str:
        return name_in(self.id)

    @property
    def request(self) -> AssignmentRequest:
        """The request of a visitor that `is_asking`."""
        assert self.visit.request is not None
        return self.visit.request

    @property
    def is_asking(self) -> bool:
        return self.visit.request is not None and (self.answer is None or self.answer.verdict == "wait")

    def enter(self, state: str, detail: str = "") -> None:
        """Set the state that the page shows for a launcher."""
        if state != self.state:
            self.state = state
            self.since = time.monotonic()
        self.detail = without_aliases(detail)


class Visitors:
    """The launchers and scripts now in contact with the host. It runs `listen`, and reads `all` once `changed`."""

    def __init__(self, redis: Redis, keys: Keys) -> None:
        self._redis = redis
        self._keys = keys
        self.all: dict[str, KnownVisitor] = {}  # in the order of their arrival
        self.changed = asyncio.Event()
        self.has_had_any = False
        self.launch_ended_at = -math.inf  # when a launcher has last said that its program is over

    @property
    def launchers(self) -> dict[str, KnownVisitor]:
        """The visitors that are launchers, by the id of their launch."""
        return {visitor.visit.launch: visitor for visitor in self.all.values() if visitor.visit.request is None}

    def asking(self) -> list[KnownVisitor]:
        """Return the scripts that have no final answer yet."""
        return [visitor for visitor in self.all.values() if visitor.is_asking]

    async def listen(self) -> None:
        """Follow the visits until cancelled."""
        while True:
            pubsub = self._redis.pubsub()
            try:
                await pubsub.subscribe(self._keys.visits)
                while True:
                    message = await pubsub.get_message(ignore_subscribe_messages=True, timeout=REPEAT_S)
                    if message is not None:
                        text = message["data"].decode(errors="replace")
                        visit_id = text.removesuffix(IDLE)
                        if VISIT_ID.fullmatch(visit_id):
                            await self._read(visit_id, idle=visit_id != text)
                    else:  # Only a host that has caught up can tell silence.
                        self._forget_silent()
            except (AnabranchError, *STALL) as error:
                log.debug("launched programs cannot be heard: %s", error)
                await asyncio.sleep(_RETRY_S)
            finally:
                with suppress(*OUTAGE):
                    await pubsub.aclose()

    async def _read(self, visit_id: str, *, idle: bool) -> None:
        """Take note of a visit that is new, repeated or withdrawn."""
        key = self._keys.visit(visit_id)
        known = self.all.get(visit_id)
        if known is not None and await self._redis.exists(key):
            known.seen_at = time.monotonic()
            known.idle = idle
            if known.answer is not None:  # The server may have lost it.
                await self._store(known)
        elif known is not None:
            del self.all[visit_id]
            if known.visit.request is None:
                self.launch_ended_at = time.monotonic()
        elif self._has_room(name_in(visit_id)):
            data = await self._redis.getrange(key, 0, VISIT_BYTES)
            if data:
                await self._add(visit_id, data)
        self._forget_silent()
        self.changed.set()

    async def _add(self, visit_id: str, data: bytes | str) -> None:
        self.has_had_any = True
        try:
            self.all[visit_id] = KnownVisitor(visit_id, _parse_visit(data, name_in(visit_id)), time.monotonic())
        except ValueError as error:
            log.debug("the visit %s cannot be read: %s", visit_id, error)
            message = f"the host cannot read this script's request: install its release, {VERSION}"
            await self._store(KnownVisitor(visit_id, Visit(), 0.0, Answer(verdict="refuse", says=message)))

    def _has_room(self, name: str) -> bool:
        with_this_name = [visitor for visitor in self.all.values() if visitor.name == name]
        return len(self.all) < MAX_VISITS and len(with_this_name) < MAX_VISITS_PER_NAME

    def _forget_silent(self) -> None:
        oldest = time.monotonic() - SILENT_S
        self.all = {visit_id: visitor for visit_id, visitor in self.all.items() if visitor.seen_at > oldest}

    async def answer(self, visitor: KnownVisitor, answer: Answer) -> None:
        """Store an answer where the script looks for it."""
        message = without_aliases(answer.says)
        if answer.says != message:
            answer = answer.model_copy(update={"says": message, "says_with_aliases": answer.says})
        if answer != visitor.answer:
            visitor.answer = answer
            await self._store(visitor)

    async def _store(self, visitor: KnownVisitor) -> None:
        assert visitor.answer is not None
        await self._redis.set(self._keys.answer(visitor.id), visitor.answer.model_dump_json(), ex=int(SILENT_S))

    def shown(self, limit: int) -> list[dict[str, Any]]:
        """Describe the launched machines for the page. Those that train come last."""
        launchers = sorted(self.launchers.values(), key=lambda launcher: launcher.state == "training")
        return [
            {
                "name": launcher.member or launcher.name,
                "machine": launcher.visit.machine,
                "label": launcher.visit.label,
                "state": launcher.state,
                "detail": launcher.detail,
                "seconds": round(time.monotonic() - launcher.since, 1),
            }
            for launcher in launchers[:limit]
        ]


def name_in(visit_id: str) -> str:
    """Return the worker's name with which a visit's id begins."""
    return visit_id.partition(":")[0]


def _parse_visit(data: bytes | str, name: str) -> Visit:
    """Raise `ValueError` if the visit cannot be read, or asks for another worker. Only its key proves the name."""
    visit = Visit.model_validate_json(data)
    if visit.request is not None and visit.request.member != name:
        raise ValueError(f"it asks for {visit.request.member}")
    return visit
