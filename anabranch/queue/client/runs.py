"""What a server holds of runs, and taking one of them off it.

Everything is looked for with SCAN in bounded steps and removed with UNLINK: a server with millions of keys goes on
answering meanwhile.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from anabranch.errors import CommandRefused
from anabranch.queue.client.connection import at_once
from anabranch.queue.protocol.keys import RUNS, SYNCHRONIZER, Keys, run_of

if TYPE_CHECKING:
    from redis.asyncio import Redis

STEP = 1000  # keys looked at in one command
_UNLINKED = 100  # at once


@dataclass(frozen=True)
class Holding:
    """What the server holds of one run."""

    keys: int
    bytes: int | None  # None: the server does not say

    def with_(self, other: Holding) -> Holding:
        size = None if self.bytes is None or other.bytes is None else self.bytes + other.bytes
        return Holding(self.keys + other.keys, size)


async def holdings(redis: Redis, run: str | None = None) -> dict[str, Holding]:
    """Of one run or of all, by name; `CommandRefused` if we may not look."""
    found: dict[str, Holding] = {}
    async for names in _names(redis, Keys(run).everywhere if run is not None else RUNS):
        for name, size in zip(names, await _sizes(redis, names), strict=True):
            run_, one = run_of(name.decode(errors="replace")), Holding(1, size)
            found[run_] = found[run_].with_(one) if run_ in found else one
    return found


async def heard_lately(redis: Redis, keys: Keys, within_s: float) -> list[str]:
    """Workers whose last heartbeat is no older, by the server's own clock, which wrote when it came."""
    seconds, microseconds = await redis.time()
    oldest_ms, found = 1000 * (seconds + microseconds / 1e6 - within_s), []
    async for names in _names(redis, keys.progress("")):
        for name in names:
            with suppress(CommandRefused):  # somebody made something else of it
                last: Any = await redis.xrevrange(name, count=1)
                if last and int(last[0][0].partition(b"-")[0]) >= oldest_ms:
                    found.append(name.decode().removeprefix(keys.progress("")))
    return sorted(found)


@dataclass
class Held:
    """What one member has on the server, besides an inbox, which is emptied as it is read."""

    size: int = 0  # in bytes
    names: list[bytes] = field(default_factory=list)


async def held_by_members(redis: Redis, keys: Keys) -> dict[str, Held]:
    """By name: payloads and reports."""
    found: dict[str, Held] = {}
    async for names in _names(redis, keys.everywhere):
        owners = {name: owner for name in names if (owner := _member(name, keys))}
        for (name, owner), size in zip(owners.items(), await _sizes(redis, list(owners)), strict=True):
            held = found.setdefault(owner, Held())
            held.size += size or 0
            held.names.append(name)
    return found


def _member(name: bytes, keys: Keys) -> str:
    """Whose payload or report that key is; empty if it is neither, or the synchronizer's."""
    _, kind, owner, *_ = [*name.decode(errors="replace").removeprefix(keys.everywhere).split(":"), "", ""]
    return owner if kind in ("blob", "progress") and not owner.startswith(SYNCHRONIZER) else ""


async def unlink(redis: Redis, names: list[bytes]) -> None:
    """One by one, since they may lie in several slots."""
    for start in range(0, len(names), _UNLINKED):
        await at_once(redis, [("UNLINK", name) for name in names[start : start + _UNLINKED]])


async def remove_payloads(redis: Redis, keys: Keys) -> None:
    """Of one run, from a server that may have nothing else of it."""
    for prefix in keys.blobs:
        async for names in _names(redis, prefix):
            await unlink(redis, names)


async def remove_run(redis: Redis, keys: Keys) -> None:
    """Every key of one run. What names it goes last: if this is cut off the run can still be seen, and removed."""
    last = {name.encode() for name in (keys.spec, keys.state, keys.epoch, keys.lease)}
    async for names in _names(redis, keys.everywhere):
        await unlink(redis, [name for name in names if name not in last])
    await unlink(redis, list(last))


async def lasting(redis: Redis, prefix: str) -> AsyncIterator[list[bytes]]:
    """Payloads under this prefix that have no time to live."""
    async for names in _names(redis, f"{prefix}blob:"):
        lives = await at_once(redis, [("PTTL", name) for name in names])
        yield [name for name, left_ms in zip(names, lives, strict=True) if left_ms == -1]


async def _names(redis: Redis, prefix: str) -> AsyncIterator[list[bytes]]:
    """Keys that begin with this, some at a time. One may come twice."""
    cursor, seen = 0, set[bytes]()
    while True:
        reply: Any = await redis.scan(cursor, match=f"{prefix}*", count=STEP)
        cursor, new = int(reply[0]), [name for name in dict.fromkeys(reply[1]) if name not in seen]
        seen.update(new)
        if new:
            yield new
        if cursor == 0:
            return


async def _sizes(redis: Redis, names: list[bytes]) -> list[int | None]:
    async with redis.pipeline(transaction=False) as asked:
        for name in names:
            asked.memory_usage(name)
        found: list[Any] = await asked.execute(raise_on_error=False)
    return [size if isinstance(size, int) else 0 if size is None else None for size in found]
