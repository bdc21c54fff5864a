"""The leader's inputs as core events: members' streams, join requests, operator commands and server memory."""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from redis.exceptions import ResponseError

from anabranch._util.faults import fail_at
from anabranch.errors import CommandRefused, MessageError, ReplyTooLong, ServerUnfit
from anabranch.orchestrator.context import Context
from anabranch.orchestrator.core.events import Event, MemorySeen, Received, Troubled, Unreadable
from anabranch.queue.client.connection import OUTAGE
from anabranch.queue.client.preflight import crowded, look, unfit
from anabranch.queue.client.retries import LONGEST_S, REPLY_S, STALL
from anabranch.queue.client.server_errors import is_passing, refused
from anabranch.queue.client.streams import StreamEntry, StreamReader
from anabranch.queue.protocol import messages
from anabranch.queue.protocol.keys import SYNCHRONIZER, Keys
from anabranch.spec import ID_PATTERN

if TYPE_CHECKING:
    from redis.asyncio import Redis

log = logging.getLogger("anabranch.synchronizer")

MAX_ENTRIES_PER_S = 200.0  # of one stream: a heartbeat comes ten times a second, a contribution with a round
MAX_ANSWERS_PER_S = 1000.0  # In lockstep, every step brings a report and up to 64 fragments.
MAX_REPLY_BYTES = 8 * 2**20  # Larger replies are read in pieces or skipped.
BLOCK_S = 0.2  # maximum delay before a blocking read includes new streams
PAUSE_ABOVE_STREAMS = 500  # With more streams, listing them costs more than their entries, so a pause follows a read.
PAUSE_PER_STREAM_S = 1e-5
CHECK_SERVER_EVERY_S = 1.0
SILENT_S = 10.0  # idle time before the join channel's connection is pinged

#: The messages allowed per stream. Nothing consumes progress: the stream is trimmed by its owner.
ALLOWED: dict[str, tuple[type[messages.Message], ...]] = {
    "inbox": (
        messages.Contribution,
        messages.Decline,
        messages.Evaluated,
        messages.FactsRequest,
        messages.Farewell,
        messages.GradientFragment,
        messages.Init,
        messages.JobReport,
        messages.Proposal,
        messages.Published,
        messages.RangeRequest,
        messages.Ready,
        messages.Register,
        messages.StateOffer,
        messages.StateRequest,
        messages.StepReport,
    ),
    "progress stream": (messages.Progress,),
    "control stream": (messages.Command,),
}


def read_entry(entry: StreamEntry, stream: str, sender: str, run: str) -> Received | Unreadable:
    """Decode a stream entry. A malformed or disallowed one becomes `Unreadable`."""
    data = entry.fields.get(b"m", b"")
    number = entry.id if stream != "progress stream" else b""
    if entry.too_long:
        return Unreadable(sender, number, f"an oversized entry of {entry.too_long:,} bytes was skipped")
    try:
        message = messages.decode(data, run)
    except MessageError as error:
        return Unreadable(sender, number, str(error))
    if not isinstance(message, ALLOWED[stream]):
        return Unreadable(sender, number, f"a {message.type} message is not allowed in the {stream}")
    return Received(sender, number, message, data)


def is_step_answer(event: Event) -> bool:
    """Whether this is one of the messages that a replica sends in every step of a job in lockstep."""
    return isinstance(event, Received) and isinstance(event.message, messages.GradientFragment | messages.StepReport)


class InboxReader:
    """Reads the members' message streams. Up to `max_strangers` non-members' are read too, to refuse them."""

    def __init__(self, keys: Keys, max_strangers: int) -> None:
        self._keys = keys
        self._max_strangers = max_strangers
        self._reader = StreamReader(MAX_ENTRIES_PER_S)
        self._names: set[str] = set()
        self._senders: dict[str, tuple[str, str]] = {keys.control: ("control stream", "")}  # stream: kind, sender
        self._reader.follow(keys.control)

    def follow(self, name: str, members: set[str]) -> None:
        """Read a member's streams from their start. `members`: names that are registered and keep their place."""
        if name in self._names:
            return
        others = self._names - members
        if len(others) >= self._max_strangers:
            for silent in others:  # announced itself and never registered; an honest one does so again
                self.forget(silent)
        self._names.add(name)
        streams = {"inbox": self._keys.contributions(name), "progress stream": self._keys.progress(name)}
        for kind, stream in streams.items():
            self._senders[stream] = (kind, name)
            self._reader.follow(stream)

    def announced(self, name: str, members: Callable[[], set[str]]) -> None:
        """Follow a joiner's streams. The name is validated, because any client may write to the join channel."""
        if name not in self._names and re.fullmatch(ID_PATTERN, name) and not name.startswith(SYNCHRONIZER):
            self.follow(name, members())

    def forget(self, name: str) -> None:
        self._names = self._names - {name}
        for stream in (self._keys.contributions(name), self._keys.progress(name)):
            self._senders.pop(stream, None)
            self._reader.forget(stream)

    @property
    def count(self) -> int:
        return len(self._senders)

    async def read(self, redis: Redis, block_ms: int | None) -> list[StreamEntry]:
        return await self._reader.read(redis, block_ms)

    def events(self, entries: list[StreamEntry]) -> list[Event]:
        events: list[Event] = []
        for entry in entries:
            if entry.stream in self._senders:
                events.append(read_entry(entry, *self._senders[entry.stream], self._keys.run))
                if is_step_answer(events[-1]):
                    self._reader.refund(entry.stream, 1 - MAX_ENTRIES_PER_S / MAX_ANSWERS_PER_S)
        return events

    async def drop_damaged(self, redis: Redis) -> list[str]:
        """Stop reading keys that are no longer streams, and return their owners."""
        return [self._senders.pop(stream, ("", stream))[1] for stream in await self._reader.forget_damaged(redis)]


@dataclass(eq=False, repr=False)
class Inbox:
    """Turns the messages that the leading synchronizer reads from Redis into events for its decision core.

    `Term` calls `begin` once, which starts three tasks: one reads the members' streams and the operators', one
    listens for joiners, and one watches the server. Before a timer fires, `Term` awaits `drain`. It also tells
    `inboxes` which members to `follow` and to `forget`. Entries stay in their streams until the core decides to
    `Consume` them.
    """

    context: Context
    events: asyncio.Queue[Event]
    members: Callable[[], set[str]]  # returns the registered names
    max_strangers: int
    fullest: Callable[[], float]  # returns the highest memory share among payload-only nodes

    def __post_init__(self) -> None:
        self._reading = self.context.open("reader", MAX_REPLY_BYTES)
        self.inboxes = InboxReader(self.context.keys, self.max_strangers)
        for name in self.members():
            self.inboxes.follow(name, self.members())

    def begin(self) -> None:
        context = self.context
        context.clock.set_receiving(True)  # the run has just been loaded
        context.spawn(self._read(), "read streams")
        context.spawn(self._listen(context.open("joiners", MAX_REPLY_BYTES)), "listen for joiners")
        context.spawn(self._watch_server(), "watch the server")

    async def drain(self) -> None:
        """Read all waiting entries before a timer fires."""
        with suppress(CommandRefused, *STALL):  # the reading task deals with those
            async with asyncio.timeout(REPLY_S):
                self._enqueue(await self.inboxes.read(self._reading, None))

    def _enqueue(self, entries: list[StreamEntry]) -> None:
        for event in self.inboxes.events(entries):
            self.events.put_nowait(event)

    async def _read(self) -> None:
        """Read every inbox and progress stream. Reads block briefly, so that new streams are soon among them."""
        while True:
            try:
                entries = await self.context.persist(
                    lambda: self.inboxes.read(self._reading, int(BLOCK_S * 1000)), "read streams", reading=True
                )
            except CommandRefused as error:
                await self._drop_damaged(error)
                continue
            fail_at("after read")
            self._enqueue(entries)
            streams = self.inboxes.count
            if streams > PAUSE_ABOVE_STREAMS:
                await asyncio.sleep(PAUSE_PER_STREAM_S * streams)

    async def _drop_damaged(self, error: CommandRefused) -> None:
        """Stop reading a stream that its member replaced by something else; all others are read on."""
        context = self.context
        if error.code != "WRONGTYPE":
            raise error
        damaged = await context.persist(lambda: self.inboxes.drop_damaged(context.redis), "look for a damaged stream")
        if not damaged:
            raise error
        for sender in damaged:
            self.events.put_nowait(Troubled(f"a stream key of {sender} has the wrong type and is no longer read"))

    async def _listen(self, redis: Redis) -> None:
        """Listen for new members. Each names its inbox, which is not read yet, again and again until it is
        welcomed."""
        while True:
            pubsub = redis.pubsub()
            try:
                await pubsub.subscribe(self.context.keys.knock)
                while True:
                    message = await pubsub.get_message(timeout=SILENT_S)
                    if message is None:  # The channel is idle, or the connection is dead.
                        await pubsub.ping()
                        if await pubsub.get_message(timeout=REPLY_S) is None:
                            break
                    elif message["type"] == "message":
                        self.inboxes.announced(message["data"].decode(errors="replace"), self.members)
            except ReplyTooLong:
                log.warning("a message of more than %d bytes on the join channel was skipped", MAX_REPLY_BYTES)
            except STALL as error:
                if isinstance(error, ResponseError) and not is_passing(error):
                    raise refused(error, ("SUBSCRIBE", self.context.keys.knock)) from None
                await asyncio.sleep(LONGEST_S / 4)
            finally:
                with suppress(*OUTAGE):
                    await pubsub.aclose()

    async def _count_entries(self) -> None:
        keys = self.context.keys
        for name, key in {"broadcast": keys.broadcast, "tape": keys.event_log, "control": keys.control}.items():
            self.context.metrics.entries.labels(name).set(await self.context.redis.xlen(key))

    async def _watch_server(self) -> None:
        """Poll the server's memory use and repeat the preflight check, because its settings can change."""
        context = self.context
        while info := await context.persist(partial(look, context.redis), "check the server"):
            reason = unfit(info)
            if reason is not None:
                raise ServerUnfit(reason)
            context.outages.note("clients", crowded(info))
            context.replicas.look(info, context.clock.now)
            limit = int(info.get("maxmemory", 0))
            used = int(info.get("used_memory", 0)) - int(info.get("mem_not_counted_for_evict", 0))
            share = used / limit if limit else 0.0
            self.events.put_nowait(MemorySeen(max(share, self.fullest())))
            with suppress(CommandRefused):
                await context.persist(self._count_entries, "count stream entries")
            await asyncio.sleep(CHECK_SERVER_EVERY_S)
        log.info("INFO is not permitted, so the server's memory use and eviction policy cannot be monitored")
