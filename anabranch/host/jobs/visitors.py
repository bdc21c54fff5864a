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
from anabranch.host.jobs.assignment import Comparisons
from anabranch.identity.disclosure.outlines import sealed
from anabranch.queue.client.connection import OUTAGE
from anabranch.queue.client.retries import STALL
from anabranch.queue.protocol.host import IDLE, REPEAT_S, SILENT_S, VISIT_BYTES, Answer, Visit, without_aliases
from anabranch.queue.protocol.keys import Keys

if TYPE_CHECKING:
    from redis.asyncio import Redis

log = logging.getLogger("anabranch.run")

MOST = 4096
MOST_OF_A_NAME = 32  # visits at a time
JOIN_S = 60.0  # for which a job is kept for a script that was told to join it
_RETRY_S = 0.2
VISIT_ID = re.compile(r"[\w.-]{1,64}:[0-9a-f]{16}", re.ASCII)


@dataclass
class KnownVisitor:
    id: str
    visit: Visit
    heard_at: float
    answer: Answer | None = None
    idle: bool = False  # Its program seems to hang.
    state: str = "loading"  # of a launcher: also waiting, training or between
    detail: str = ""
    since: float = field(default_factory=time.monotonic)
    member: str = ""  # the name under which a launcher's script has asked last
    comparisons: Comparisons | None = None

    @property
    def name(self) -> str:
        return self.id.partition(":")[0]

    @property
    def is_asking(self) -> bool:
        return self.visit.request is not None and (self.answer is None or self.answer.verdict == "wait")

    def enter(self, state: str, detail: str = "") -> None:
        if state != self.state:
            self.state = state
            self.since = time.monotonic()
        self.detail = without_aliases(detail)


class Visitors:
    def __init__(self, redis: Redis, keys: Keys) -> None:
        self._redis = redis
        self._keys = keys
        self.all: dict[str, KnownVisitor] = {}  # in the order of their arrival
        self.changed = asyncio.Event()
        self.launch_ended_at = -math.inf  # when a launcher has last said that its program is over

    @property
    def launchers(self) -> dict[str, KnownVisitor]:
        return {one.visit.launch: one for one in self.all.values() if one.visit.request is None}

    async def listen(self) -> None:
        """Run until cancelled."""
        while True:
            pubsub = self._redis.pubsub()
            try:
                await pubsub.subscribe(self._keys.visits)
                while True:
                    message = await pubsub.get_message(ignore_subscribe_messages=True, timeout=REPEAT_S)
                    if message is not None:
                        text = message["data"].decode(errors="replace")
                        id_ = text.removesuffix(IDLE)
                        if VISIT_ID.fullmatch(id_):
                            await self._read(id_, idle=id_ != text)
                    else:  # Only a host that has caught up can tell silence.
                        self._forget_silent()
            except (AnabranchError, *STALL) as error:
                log.debug("launched programs cannot be heard: %s", error)
                await asyncio.sleep(_RETRY_S)
            finally:
                with suppress(*OUTAGE):
                    await pubsub.aclose()  # type: ignore[no-untyped-call]

    async def _read(self, id_: str, *, idle: bool) -> None:
        key = self._keys.visit(id_)
        known = self.all.get(id_)
        if known is not None and await self._redis.exists(key):
            known.heard_at = time.monotonic()
            known.idle = idle
            if known.answer is not None:  # The server may have lost it.
                await self._store(known)
        elif known is not None:
            del self.all[id_]
            if known.visit.request is None:
                self.launch_ended_at = time.monotonic()
        elif self._has_room(name := id_.partition(":")[0]) and (
            data := await self._redis.getrange(key, 0, VISIT_BYTES)
        ):
            try:
                visit = Visit.model_validate_json(data)
                if visit.request is not None and visit.request.member != name:  # Only the key proves the name.
                    raise ValueError(f"it asks for {visit.request.member}")
                if visit.request is not None:  # A worker of an earlier release has not sealed its outline.
                    request = visit.request.model_copy(update={"outline": sealed(visit.request.outline)})
                    visit = visit.model_copy(update={"request": request})
                self.all[id_] = KnownVisitor(id_, visit, time.monotonic())
            except ValueError as error:
                log.debug("the visit %s cannot be read: %s", id_, error)
                says = f"the host cannot read this script's request: install its release, {VERSION}"
                await self._store(KnownVisitor(id_, Visit(), 0.0, Answer(verdict="refuse", says=says)))
        self._forget_silent()
        self.changed.set()

    def _has_room(self, name: str) -> bool:
        return len(self.all) < MOST and sum(one.name == name for one in self.all.values()) < MOST_OF_A_NAME

    def _forget_silent(self) -> None:
        oldest = time.monotonic() - SILENT_S
        self.all = {id_: one for id_, one in self.all.items() if one.heard_at > oldest}

    async def answer(self, visitor: KnownVisitor, answer: Answer) -> None:
        says = without_aliases(answer.says)
        if answer.says != says:
            answer = answer.model_copy(update={"says": says, "says_with_aliases": answer.says})
        if answer != visitor.answer:
            visitor.answer = answer
            await self._store(visitor)

    async def _store(self, visitor: KnownVisitor) -> None:
        assert visitor.answer is not None
        await self._redis.set(self._keys.answer(visitor.id), visitor.answer.model_dump_json(), ex=int(SILENT_S))

    def shown(self, most: int) -> list[dict[str, Any]]:
        """Describe the launched machines for the page."""
        return [
            {"name": one.member or one.name, "machine": one.visit.machine, "label": one.visit.label}
            | {"state": one.state, "detail": one.detail, "seconds": round(time.monotonic() - one.since, 1)}
            for one in sorted(self.launchers.values(), key=lambda one: one.state == "training")[:most]
        ]
