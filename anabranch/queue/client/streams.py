"""Reads streams with local cursors, and sends operator commands. Commits delete entries, so no groups are needed."""

from __future__ import annotations

import asyncio
import math
import random
import secrets
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from pydantic import ValidationError

from anabranch.errors import ReplyTooLong, UsageError
from anabranch.queue.client.scripts import load_script
from anabranch.queue.protocol import messages

if TYPE_CHECKING:
    from redis.asyncio import Redis

    from anabranch.queue.protocol.keys import Keys

START = b"0-0"
_COUNT = 256  # entries per stream and read: bounds what one reply can hold
_LONGEST_BYTES = 2 * messages.ENVELOPE_LIMIT  # largest entry fetched; decoding rejects smaller oversized ones
_AT_ONCE_BYTES = 4 * 2**20  # reply budget of `_read_sparingly`


@dataclass(frozen=True)
class StreamEntry:
    """One entry of a Redis stream."""

    stream: str
    id: bytes
    fields: dict[bytes, bytes]
    too_long: int = 0  # the size of an entry that was too large to fetch


class _Allowance:
    """A token bucket that limits the entries read from one stream."""

    SAVED_S = 10.0

    def __init__(self, per_s: float) -> None:
        self._per_s = per_s
        self._left = self.SAVED_S * per_s
        self._at = time.monotonic()

    def any_left(self) -> bool:
        now = time.monotonic()
        self._left = min(self.SAVED_S * self._per_s, self._left + (now - self._at) * self._per_s)
        self._at = now
        return self._left > 0

    def take(self, entries: float = 1.0) -> None:
        self._left -= entries

    def is_whole(self) -> bool:
        return self.any_left() and self._left >= self.SAVED_S * self._per_s


class StreamReader:
    """Reads several Redis streams together, each from its own cursor.

    Reads may overlap (a blocking one and a drain): an entry at or before the cursor is dropped, so each is
    handed out once.
    """

    def __init__(self, most_per_s: float = math.inf) -> None:
        """`most_per_s` throttles each stream separately, so that a flood does not delay the others."""
        self._cursors: dict[str, bytes] = {}
        self._most_per_s = most_per_s
        self._allowances: dict[str, _Allowance] = {}

    @property
    def streams(self) -> frozenset[str]:
        return frozenset(self._cursors)

    def follow(self, stream: str, after: bytes = START) -> None:
        """Add a stream; its entries after `after` will be read. A stream already followed keeps its cursor."""
        self._cursors.setdefault(stream, after)
        if self._most_per_s < math.inf and stream not in self._allowances:
            # Keep depleted buckets, so that rejoining does not reset the limit.
            self._allowances = {s: a for s, a in self._allowances.items() if s in self._cursors or not a.is_whole()}
            self._allowances[stream] = _Allowance(self._most_per_s)

    def refund(self, stream: str, share: float) -> None:
        """Let this share of an entry that has been read not count against its stream's limit."""
        if stream in self._allowances:
            self._allowances[stream].take(-share)

    def rewind(self, stream: str, after: bytes) -> None:
        self._cursors[stream] = after

    def forget(self, stream: str) -> None:
        self._cursors.pop(stream, None)

    async def forget_damaged(self, redis: Redis) -> list[str]:
        """Drop streams whose key has the wrong type, since one of them fails the whole read."""
        followed = list(self._cursors)  # copy: streams may be added while awaiting
        damaged = [stream for stream in followed if await redis.type(stream) not in (b"stream", b"none")]
        for stream in damaged:
            self.forget(stream)
        return damaged

    async def read(self, redis: Redis, block_ms: int | None) -> list[StreamEntry]:
        """New entries of all streams; waits up to `block_ms` for the first (None: not at all)."""
        resting = {stream for stream in self._cursors if not self._may_read(stream)}
        cursors: dict[Any, Any] = {stream: at for stream, at in self._cursors.items() if stream not in resting}
        if not cursors:
            await asyncio.sleep((block_ms or 0) / 1000 if resting else 0)
            return []
        try:
            reply: Any = await redis.xread(cursors, count=_COUNT, block=block_ms)
        except ReplyTooLong:
            return await self._read_sparingly(redis, [stream for stream in cursors if stream in self._cursors])
        entries: list[StreamEntry] = []
        for raw_stream, items in reply or []:
            stream = raw_stream.decode()
            entries += [
                StreamEntry(stream, entry, fields or {}) for entry, fields in items if self._is_next(stream, entry)
            ]
        return entries

    def _may_read(self, stream: str) -> bool:
        allowance = self._allowances.get(stream)
        return allowance is None or allowance.any_left()

    async def _read_sparingly(self, redis: Redis, streams: list[str]) -> list[StreamEntry]:
        """Read within a byte budget, fetching only the size of oversized entries."""
        random.shuffle(streams)  # avoid starvation
        script = redis.register_script(load_script("read_sparingly"))
        cursors = [self._cursors[stream] for stream in streams]
        reply: Any = await script(keys=streams, args=[_LONGEST_BYTES, _AT_ONCE_BYTES, *cursors])
        entries: list[StreamEntry] = []
        for index, entry, size, flat in reply:
            stream = streams[index - 1]
            if self._is_next(stream, entry):
                fields = dict(zip(flat[::2], flat[1::2], strict=True))
                entries.append(StreamEntry(stream, entry, fields, 0 if flat else size))
        return entries

    def _is_next(self, stream: str, entry: bytes) -> bool:
        """Advance the cursor if the entry is new, and return whether it was."""
        cursor = self._cursors.get(stream)
        if cursor is None or order(entry) <= order(cursor):
            return False
        self._cursors[stream] = entry
        allowance = self._allowances.get(stream)
        if allowance is not None:
            allowance.take()
        return True


def order(entry_id: bytes) -> tuple[int, int]:
    """Return a stream entry's id in a form that can be sorted."""
    milliseconds, _, sequence = entry_id.partition(b"-")
    return int(milliseconds), int(sequence or 0)


async def last_id(redis: Redis, stream: str) -> bytes:
    """Id of a stream's last entry, `START` if it has none: note it first, then read state, then follow."""
    items: Any = await redis.xrevrange(stream, count=1)
    if items:
        return bytes(items[0][0])
    return START


async def send_command(
    redis: Redis, keys: Keys, action: str, *, key: str = "", value: Any = None, by: str = ""
) -> str:
    """Queue an operator command. Returns the id that its events carry. Raises `UsageError` for an invalid value."""
    identity = secrets.token_hex(8)
    try:
        command = messages.Command.model_validate(
            {"id": identity, "action": action, "key": key, "value": value, "by": by}
        )
    except ValidationError:
        request = f"{action} {key} = {value!r:.60}"
        raise UsageError(f"{request}: a number, a text or a list of numbers is expected") from None
    await redis.xadd(keys.control, {"m": messages.encode(command, keys.run)})
    return identity
