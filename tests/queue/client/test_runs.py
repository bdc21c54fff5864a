"""Who has what on the server."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from redis.asyncio import Redis

from anabranch.queue.client.runs import _names, held_by_members, holdings, lasting, recently_active, unlink
from anabranch.queue.protocol.keys import SYNCHRONIZER, Keys


async def test_what_members_hold_is_theirs_and_the_leaders_own_is_nobodys(redis: Redis, run_name: str) -> None:
    keys = Keys(run_name)
    theirs = [keys.blob("a", "ab", 0), keys.blob("a", "ab", 1), keys.progress("a"), keys.blob("b", "ab", 0)]
    for key in theirs:
        await redis.set(key, bytes(10_000))
    await redis.set(keys.blob(SYNCHRONIZER, "ab", 0), bytes(10_000))
    held = await held_by_members(redis, keys)
    assert {name: sorted(one.names) for name, one in held.items()} == {
        "a": sorted(key.encode() for key in theirs[:3]),
        "b": [theirs[3].encode()],
    }
    assert held["b"].size >= 10_000
    assert round(held["a"].size / held["b"].size) == 3, "a server may need a few bytes more for one than for another"
    await unlink(redis, held["a"].names)
    assert set(await held_by_members(redis, keys)) == {"b"}


async def test_a_name_that_the_server_lists_twice_comes_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """As SCAN does while its tables grow or shrink."""
    pages: dict[int, list[Any]] = {0: [b"7", [b"a", b"b", b"a"]], 7: [b"9", [b"b"]], 9: [b"0", [b"a", b"c"]]}

    async def scan(cursor: int, match: str, count: int) -> list[Any]:
        assert match == "mine:*"
        return pages[cursor]

    redis: Any = SimpleNamespace(scan=scan)
    assert [names async for names in _names(redis, "mine:")] == [[b"a", b"b"], [b"c"]]


async def test_of_a_runs_payloads_only_those_without_an_end_last(redis: Redis, run_name: str) -> None:
    keys = Keys(run_name)
    for owner, lives_ms in (("a", None), ("b", 60_000)):
        await redis.set(keys.blob(owner, "ab", 0), b"x", px=lives_ms)
    await redis.set(keys.spec, b"x")
    found = [name async for names in lasting(redis, keys.prefix) for name in names]
    assert found == [keys.blob("a", "ab", 0).encode()]


async def test_who_was_heard_a_moment_ago(redis: Redis, run_name: str) -> None:
    keys = Keys(run_name)
    seconds, _ = await redis.time()
    for name, ago_s in (("now", 0), ("lately", 60), ("long-ago", 200)):
        await redis.xadd(keys.progress(name), {"m": b"x"}, id=f"{(seconds - 1000) * 1000}-0")
        await redis.xadd(keys.progress(name), {"m": b"x"}, id=f"{(seconds - ago_s) * 1000}-0")
    await redis.set(keys.progress("odd"), b"no stream")
    assert await recently_active(redis, keys, 130.0) == ["lately", "now"]


async def test_what_each_run_holds(redis: Redis, run_name: str) -> None:
    one, other = Keys(run_name), Keys(f"{run_name}-2")
    for key in (one.spec, one.blob("w", "ab", 0), other.spec):
        await redis.set(key, bytes(10_000))
    found = await holdings(redis)
    assert {run: held.keys for run, held in found.items()} == {run_name: 2, f"{run_name}-2": 1}
    assert [round((held.bytes or 0) / 10_000) for _, held in sorted(found.items())] == [2, 1]
    assert await holdings(redis, run_name) == {run_name: found[run_name]}
