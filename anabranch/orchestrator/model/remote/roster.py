"""The leader's registry of mergers and their fragments.

A merger that is silent while the server answers is considered gone, and its requests go to another merger or to the
leader. Nothing is lost, because the version and the contributions are on the server.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import secrets
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from anabranch import errors
from anabranch._version import VERSION
from anabranch.orchestrator.context import Context
from anabranch.orchestrator.core.status import findings
from anabranch.orchestrator.core.status.findings import Finding
from anabranch.orchestrator.model.remote import protocol
from anabranch.orchestrator.model.remote.protocol import BEAT_S, FIELD, KEPT, SILENT_S, STREAM_TTL_S, Request
from anabranch.queue.client.connection import at_once
from anabranch.queue.client.streams import START, StreamReader

log = logging.getLogger("anabranch.synchronizer")

BLOCK_MS = 500
NEWS_S = 60.0  # how long a lost merger is reported


class _Unanswered(Exception):
    """The merger is gone or never received the request."""


class _PendingMergerRequest(NamedTuple):
    name: str
    fragment: int
    since: float
    answer: asyncio.Future[Any]

    def give_up(self) -> None:
        if not self.answer.done():
            self.answer.set_exception(_Unanswered())


class Roster:
    """The synchronizer's registry of merger processes, which assigns them fragments and sends them requests."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.sizes: Sequence[int] = ()  # parameters per fragment
        self._seen_at: dict[str, float] = {}  # last report time by name
        self._places: dict[int, str] = {}  # merger by fragment
        self._waiting: dict[int, _PendingMergerRequest] = {}  # by number of the call
        # A random start keeps other terms' replies from matching. Epochs can repeat after total data loss.
        self._numbers = itertools.count(1 + secrets.randbits(62))
        self._refused: set[str] = set()  # mergers of another release
        self._missed: dict[str, float] = {}  # lost mergers, and until when each is reported
        self._joined = asyncio.Event()  # set when a merger joins

    @property
    def names(self) -> list[str]:
        return sorted(self._seen_at)

    @property
    def trouble(self) -> Finding | None:
        """The finding about recently lost mergers, if any."""
        now = time.monotonic()
        self._missed = {name: until for name, until in self._missed.items() if now < until}
        if not self._missed:
            return None
        return findings.lost_merger(sorted(self._missed), len(self._seen_at))

    async def begin(self) -> None:
        """Discover the live mergers and start listening."""
        context = self._context
        cursor, reports = await context.persist(self._recent_reports, "discover mergers")
        reader = StreamReader()
        reader.follow(context.keys.mergers, cursor)
        for _, fields in reports:
            self._receive(fields, time.monotonic())
        context.spawn(self._listen(reader), "listen to mergers")

    async def _recent_reports(self) -> tuple[bytes, list[Any]]:
        """Return the last entry's id and the reports of the last `SILENT_S`, by the server's clock."""
        redis = self._context.redis
        stream = self._context.keys.mergers
        last: Any = await redis.xrevrange(stream, count=1)
        if not last:
            return START, []
        seconds, micros = await redis.time()
        since = int((seconds + micros / 1e6 - SILENT_S) * 1000)
        found: Any = await redis.xrange(stream, min=since)
        return (found or last)[-1][0], list(found)

    # --- asking ---------------------------------------------------------------------------------------------

    async def ask(self, fragment: int, request: Request) -> Any:
        """Return the result from the fragment's merger, or None without mergers. Its `PayloadError` is re-raised."""
        while (name := self._place(fragment)) is not None:
            with suppress(_Unanswered):
                return await self._ask(name, fragment, request)
        return None

    def notify(self, fragment: int, request: Request) -> None:
        """Send a request that needs no reply."""
        name = self._places.get(fragment)
        if name is not None:
            self._context.spawn(self._send(name, 0, request), "tell a merger")

    async def ask_any(self, request: Request) -> bool:
        """Ask each merger until one succeeds. After total data loss, this waits briefly for them to report again."""
        asked = set[str]()
        with suppress(TimeoutError):
            async with asyncio.timeout(SILENT_S) as patience:
                while True:
                    self._joined.clear()
                    for name in [name for name in self._seen_at if name not in asked]:
                        patience.reschedule(None)
                        with suppress(_Unanswered, errors.PayloadError):
                            if await self._ask(name, -1, request):
                                return True
                        asked.add(name)
                        patience.reschedule(asyncio.get_running_loop().time() + SILENT_S)
                    await self._joined.wait()
        return False

    async def _ask(self, name: str, fragment: int, request: Request) -> Any:
        number = next(self._numbers)
        answer = asyncio.get_running_loop().create_future()
        self._waiting[number] = _PendingMergerRequest(name, fragment, time.monotonic(), answer)
        try:
            await self._send(name, number, request)
            return await answer
        finally:
            del self._waiting[number]

    async def _send(self, name: str, number: int, request: Request) -> None:
        context = self._context
        data = protocol.encode_request(context.writer.token, number, request)
        stream = context.keys.merger(name)
        commands: list[tuple[Any, ...]] = [
            ("XADD", stream, "MAXLEN", "~", KEPT, "*", FIELD, data),
            ("EXPIRE", stream, STREAM_TTL_S),  # it may have left, and taken the stream with it
        ]
        await context.persist(lambda: at_once(context.redis, commands), "ask a merger")

    # --- membership -----------------------------------------------------------------------------------------

    async def _listen(self, reader: StreamReader) -> None:
        context = self._context
        redis = self._context.open("mergers")
        read_at = time.monotonic()
        while True:
            entries = await context.persist(lambda: reader.read(redis, BLOCK_MS), "listen to mergers")
            now = time.monotonic()
            if now - read_at > 2 * BEAT_S:  # The gap was ours or the server's, so restart all timeouts.
                self._seen_at = dict.fromkeys(self._seen_at, now)
            read_at = now
            for entry in entries:
                self._receive(entry.fields, now)
            for name in [name for name, at in self._seen_at.items() if now - at > SILENT_S]:
                log.warning("merger %s is gone", name)
                self._lose(name)
                self._missed[name] = now + NEWS_S
            self._share_out()

    def _receive(self, fields: Mapping[bytes, bytes], now: float) -> None:
        try:
            name, release, report = protocol.decode_report(fields)
        except errors.MalformedMessage, LookupError, TypeError, ValueError:
            log.warning("ignoring a malformed merger message on %s", self._context.keys.mergers)
            return
        if release != VERSION:
            if name not in self._refused:
                log.warning(
                    "ignoring merger %s: it runs release %s, and this synchronizer runs %s", name, release, VERSION
                )
            self._refused.add(name)
            return
        if isinstance(report, protocol.Leaving):
            self._lose(name)
            return
        if name not in self._seen_at:
            log.info("merger %s joined", name)
            self._joined.set()
        self._seen_at[name] = now
        if isinstance(report, protocol.Reply):
            self._take_answer(report)
            return
        for number, waiting in self._waiting.items():  # a server that is replaced may lose calls and answers
            if waiting.name == name and now - waiting.since > SILENT_S and number not in report.busy:
                waiting.give_up()

    def _take_answer(self, reply: protocol.Reply) -> None:
        waiting = self._waiting.get(reply.number)
        if waiting is None or waiting.answer.done():
            return
        if reply.error:
            waiting.answer.set_exception(getattr(errors, reply.error)(reply.result))
        else:
            waiting.answer.set_result(reply.result)

    def _lose(self, name: str) -> None:
        self._seen_at.pop(name, None)
        self._places = {fragment: there for fragment, there in self._places.items() if there != name}
        for waiting in self._waiting.values():
            if waiting.name == name:
                waiting.give_up()

    def _loads(self) -> dict[str, int]:
        loads = dict.fromkeys(self._seen_at, 0)
        for fragment, name in self._places.items():
            loads[name] += self.sizes[fragment]
        return loads

    def _place(self, fragment: int) -> str | None:
        """Return a fragment's merger, assigning the least loaded one if it has none."""
        if fragment not in self._places and self._seen_at:
            loads = self._loads()
            self._places[fragment] = min(loads, key=lambda name: (loads[name], name))
        return self._places.get(fragment)

    def _share_out(self) -> None:
        """Unassign a fragment from the busiest merger if that improves the balance. Its next request reassigns it."""
        busy = {waiting.fragment for waiting in self._waiting.values()}
        loads = self._loads()
        if len(loads) < 2:
            return
        most = max(loads, key=lambda name: loads[name])
        least = min(loads.values())
        least += sum(size for fragment, size in enumerate(self.sizes) if fragment not in self._places)  # pending
        own = [f for f, name in self._places.items() if name == most and f not in busy]
        smallest = min(own, key=lambda f: self.sizes[f], default=None)
        if smallest is None:
            return
        if least + self.sizes[smallest] < loads[most]:
            del self._places[smallest]
            self._context.spawn(
                self._send(most, 0, protocol.ReleaseRequest(smallest)), "take a fragment from a merger"
            )
