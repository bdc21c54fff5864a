"""Measures and deletes a run's keys. Bounded SCAN and UNLINK calls keep a large server responsive."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection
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
    """A run's storage usage on a server."""

    keys: int
    bytes: int | None  # None if MEMORY USAGE is unavailable

    def with_(self, other: Holding) -> Holding:
        if self.bytes is None or other.bytes is None:
            size = None
        else:
            size = self.bytes + other.bytes
        return Holding(self.keys + other.keys, size)


async def holdings(redis: Redis, run: str | None = None) -> dict[str, Holding]:
    """Return the usage of one run or all runs, by name. Raises `CommandRefused` if SCAN is denied."""
    found: dict[str, Holding] = {}
    async for names in _names(redis, Keys(run).everywhere if run is not None else RUNS):
        for name, size in zip(names, await _sizes(redis, names), strict=True):
            run_ = run_of(name.decode(errors="replace"))
            one = Holding(1, size)
            found[run_] = found[run_].with_(one) if run_ in found else one
    return found


async def recently_active(redis: Redis, keys: Keys, within_s: float) -> list[str]:
    """List workers with a heartbeat in the last `within_s`, by the server's clock."""
    seconds, microseconds = await redis.time()
    oldest_ms = 1000 * (seconds + microseconds / 1e6 - within_s)
    found = []
    async for names in _names(redis, keys.progress("")):
        for name in names:
            with suppress(CommandRefused):  # the key is not a stream
                last: Any = await redis.xrevrange(name, count=1)
                if last and int(last[0][0].partition(b"-")[0]) >= oldest_ms:
                    found.append(name.decode().removeprefix(keys.progress("")))
    return sorted(found)


@dataclass
class MemberUsage:
    """A member's storage usage, excluding its inbox, which is emptied as it is read."""

    size: int = 0  # in bytes
    names: list[bytes] = field(default_factory=list)


async def held_by_members(redis: Redis, keys: Keys) -> dict[str, MemberUsage]:
    """Measure the payloads and heartbeats of each member."""
    found: dict[str, MemberUsage] = {}
    async for names in _names(redis, keys.everywhere):
        owners = {name: owner for name in names if (owner := _member(name, keys))}
        for (name, owner), size in zip(owners.items(), await _sizes(redis, list(owners)), strict=True):
            held = found.setdefault(owner, MemberUsage())
            held.size += size or 0
            held.names.append(name)
    return found


def _member(name: bytes, keys: Keys) -> str:
    """Return the member that owns a payload or heartbeat key, or ""."""
    _, kind, owner, *_ = [*name.decode(errors="replace").removeprefix(keys.everywhere).split(":"), "", ""]
    if kind in ("blob", "progress", "visit") and not owner.startswith(SYNCHRONIZER):
        return owner
    return ""


async def unlink(redis: Redis, names: list[bytes]) -> None:
    """Delete keys individually, since they may be in different slots."""
    for start in range(0, len(names), _UNLINKED):
        await at_once(redis, [("UNLINK", name) for name in names[start : start + _UNLINKED]])


async def remove_payloads(redis: Redis, keys: Keys) -> None:
    """Delete a run's payloads from a server."""
    for prefix in keys.blobs:
        async for names in _names(redis, prefix):
            await unlink(redis, names)


async def remove_shared_data(redis: Redis, keys: Keys, keep: Collection[str] = ()) -> None:
    async for names in _names(redis, keys.shared_data):
        await unlink(redis, [name for name in names if name.decode() not in keep])


async def remove_run(redis: Redis, keys: Keys) -> None:
    """Delete all of a run's keys. The identifying ones go last, so that an interrupted removal can be repeated."""
    last = {name.encode() for name in (keys.spec, keys.state, keys.epoch, keys.lease)}
    async for names in _names(redis, keys.everywhere):
        await unlink(redis, [name for name in names if name not in last])
    await unlink(redis, list(last))


async def clear_run(redis: Redis, keys: Keys) -> None:
    """Delete the keys of a run's job, and keep those of its host and its shared data."""
    kept = tuple(name.encode() for name in (keys.host, keys.visit(""), keys.answer(""), keys.shared_data, keys.spec))
    async for names in _names(redis, keys.everywhere):
        await unlink(redis, [name for name in names if not name.startswith(kept)])


async def run_names(redis: Redis, beginning: str) -> set[str]:
    """Return the runs whose names begin like this."""
    return {
        run_of(name.decode(errors="replace")) async for names in _names(redis, RUNS + beginning) for name in names
    }


async def lasting(redis: Redis, prefix: str) -> AsyncIterator[list[bytes]]:
    """Yield the payload keys under this prefix that have no TTL."""
    async for names in _names(redis, f"{prefix}blob:"):
        ttls_ms = await at_once(redis, [("PTTL", name) for name in names])
        yield [name for name, left_ms in zip(names, ttls_ms, strict=True) if left_ms == -1]


async def _names(redis: Redis, prefix: str) -> AsyncIterator[list[bytes]]:
    """Yield batches of keys with this prefix, without the duplicates that SCAN may return."""
    cursor = 0
    seen = set[bytes]()
    while True:
        reply: Any = await redis.scan(cursor, match=f"{prefix}*", count=STEP)
        cursor = int(reply[0])
        new = [name for name in dict.fromkeys(reply[1]) if name not in seen]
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
    # A key that is gone has no size, and a refused command gives an error.
    return [None if isinstance(size, Exception) else size or 0 for size in found]
