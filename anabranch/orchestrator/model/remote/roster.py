"""Who merges for a leader, and which fragments each process has.

A process that says nothing while the server answers is gone: what was asked of it is asked of another one, or done
by the leader itself. Nothing is lost by that, as whoever merges a fragment next finds its version, and what members
sent, on the server.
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
from anabranch.orchestrator.core.status import findings as troubles
from anabranch.orchestrator.core.status.findings import Finding
from anabranch.orchestrator.model.remote import protocol
from anabranch.orchestrator.model.remote.protocol import BEAT_S, FIELD, KEPT, SILENT_S, STREAM_TTL_S, Request
from anabranch.queue.client.connection import at_once
from anabranch.queue.client.streams import START, StreamReader

log = logging.getLogger("anabranch.synchronizer")

BLOCK_MS = 500
NEWS_S = 60.0  # for so long it is said that somebody is gone


class _Unanswered(Exception):
    """Whoever was asked is not there any more, or never heard of it."""


class _Waiting(NamedTuple):
    """For an answer."""

    name: str
    fragment: int
    since: float
    answer: asyncio.Future[Any]

    def give_up(self) -> None:
        if not self.answer.done():
            self.answer.set_exception(_Unanswered())


class Roster:
    """For one term of leading."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.sizes: Sequence[int] = ()  # of the fragments
        self._heard: dict[str, float] = {}  # when, by name
        self._places: dict[int, str] = {}  # who has a fragment
        self._waiting: dict[int, _Waiting] = {}  # by number of the call
        # An answer to another term is none to us. Its epoch may be ours: a server that lost all of them begins again.
        self._numbers = itertools.count(1 + secrets.randbits(62))
        self._refused: set[str] = set()  # of another release
        self._missed: dict[str, float] = {}  # until when it is said that they are gone
        self._joined = asyncio.Event()  # somebody new is there

    @property
    def names(self) -> list[str]:
        """Of those that are there."""
        return sorted(self._heard)

    @property
    def trouble(self) -> Finding | None:
        """Who vanished lately."""
        now = time.monotonic()
        self._missed = {name: until for name, until in self._missed.items() if now < until}
        return troubles.lost_merger(sorted(self._missed), len(self._heard)) if self._missed else None

    async def begin(self) -> None:
        """Find out who is there, and listen from now on."""
        context = self._context
        cursor, reports = await context.persist(self._recent_reports, "look who merges")
        reader = StreamReader()
        reader.follow(context.keys.mergers, cursor)
        for _, fields in reports:
            self._hear(fields, time.monotonic())
        context.spawn(self._listen(reader), "listen to mergers")

    async def _recent_reports(self) -> tuple[bytes, list[Any]]:
        """What was said in the last seconds, by the server's clock, and who has left since; after the id of the last
        entry. What is older is of those who are gone."""
        redis, stream = self._context.redis, self._context.keys.mergers
        last: Any = await redis.xrevrange(stream, count=1)
        if not last:
            return START, []
        seconds, micros = await redis.time()
        since = int((seconds + micros / 1e6 - SILENT_S) * 1000)
        found: Any = await redis.xrange(stream, min=since)
        return (found or last)[-1][0], list(found)

    # --- asking ---------------------------------------------------------------------------------------------

    async def ask(self, fragment: int, request: Request) -> Any:
        """The answer of whoever has this fragment; None if nobody merges for us. `PayloadError` as theirs."""
        while (name := self._place(fragment)) is not None:
            with suppress(_Unanswered):
                return await self._ask(name, fragment, request)
        return None

    def tell(self, fragment: int, request: Request) -> None:
        """Something that needs no answer."""
        if (name := self._places.get(fragment)) is not None:
            self._context.spawn(self._send(name, 0, request), "tell a merger")

    async def ask_any(self, request: Request) -> bool:
        """Whether one of them says that it has done this. A server that lost everything does not know at once who is
        there."""
        asked = set[str]()
        with suppress(TimeoutError):
            async with asyncio.timeout(SILENT_S) as patience:
                while True:
                    self._joined.clear()
                    for name in [name for name in self._heard if name not in asked]:
                        patience.reschedule(None)
                        with suppress(_Unanswered, errors.PayloadError):
                            if await self._ask(name, -1, request):
                                return True
                        asked.add(name)
                        patience.reschedule(asyncio.get_running_loop().time() + SILENT_S)
                    await self._joined.wait()
        return False

    async def _ask(self, name: str, fragment: int, request: Request) -> Any:
        number, answer = next(self._numbers), asyncio.get_running_loop().create_future()
        self._waiting[number] = _Waiting(name, fragment, time.monotonic(), answer)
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

    # --- who is there ---------------------------------------------------------------------------------------

    async def _listen(self, reader: StreamReader) -> None:
        context, redis = self._context, self._context.open("mergers")
        heard_at = time.monotonic()
        while True:
            entries = await context.persist(lambda: reader.read(redis, BLOCK_MS), "listen to mergers")
            now = time.monotonic()
            if now - heard_at > 2 * BEAT_S:  # the server was away, or we were: nobody could be heard
                self._heard = dict.fromkeys(self._heard, now)
            heard_at = now
            for entry in entries:
                self._hear(entry.fields, now)
            for name in [name for name, at in self._heard.items() if now - at > SILENT_S]:
                log.warning("merger %s is gone", name)
                self._lose(name)
                self._missed[name] = now + NEWS_S
            self._share_out()

    def _hear(self, fields: Mapping[bytes, bytes], now: float) -> None:
        try:
            name, release, report = protocol.decode_report(fields)
        except (errors.MalformedMessage, LookupError, TypeError, ValueError):
            log.warning("something that is no merger writes to %s", self._context.keys.mergers)
            return
        if release != VERSION:
            if name not in self._refused:
                log.warning("merger %s is of release %s, this is %s: it gets nothing", name, release, VERSION)
            self._refused.add(name)
            return
        if isinstance(report, protocol.Leaving):
            self._lose(name)
            return
        if name not in self._heard:
            log.info("merger %s takes part", name)
            self._joined.set()
        self._heard[name] = now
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
        self._heard.pop(name, None)
        self._places = {fragment: there for fragment, there in self._places.items() if there != name}
        for waiting in self._waiting.values():
            if waiting.name == name:
                waiting.give_up()

    def _loads(self) -> dict[str, int]:
        """How many parameters each has."""
        loads = dict.fromkeys(self._heard, 0)
        for fragment, name in self._places.items():
            loads[name] += self.sizes[fragment]
        return loads

    def _place(self, fragment: int) -> str | None:
        """Who has it; from now on the one with the least, if nobody did."""
        if fragment not in self._places and self._heard:
            loads = self._loads()
            self._places[fragment] = min(loads, key=lambda name: (loads[name], name))
        return self._places.get(fragment)

    def _share_out(self) -> None:
        """Take a fragment from who has the most, if another one then has less than that. It is given to somebody as
        soon as there is something to do with it."""
        busy = {waiting.fragment for waiting in self._waiting.values()}
        loads = self._loads()
        if len(loads) < 2:
            return
        most, least = max(loads, key=lambda name: loads[name]), min(loads.values())
        least += sum(size for fragment, size in enumerate(self.sizes) if fragment not in self._places)  # its soon
        own = [f for f, name in self._places.items() if name == most and f not in busy]
        if (smallest := min(own, key=lambda f: self.sizes[f], default=None)) is None:
            return
        if least + self.sizes[smallest] < loads[most]:
            del self._places[smallest]
            self._context.spawn(
                self._send(most, 0, protocol.ReleaseRequest(smallest)), "take a fragment from a merger"
            )
