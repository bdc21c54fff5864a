"""Payloads in other slots, as the leader looks after them. One server has them all; to it that is no matter."""

from __future__ import annotations

import math
import os
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest

from anabranch.errors import CommandRefused
from anabranch.orchestrator.housekeeping import payload_slots
from anabranch.orchestrator.housekeeping.payload_slots import (
    DISK_S,
    LAG_S,
    ORPHAN_S,
    PayloadSlots,
    persist_in_other_slots,
)
from anabranch.orchestrator.model.version import Version
from anabranch.queue.client.connection import connect, settle
from anabranch.queue.client.scripts import FencedWriter, Released, WriteRefused, chunk_keys
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads.blobs import RedisBlobs, make_claim
from anabranch.queue.protocol.keys import Keys, blob_slot, payload_id
from anabranch.queue.protocol.messages import Claim
from tests.support.harness import make_spec

HOME = 5


@pytest.fixture
async def context(run_url: str) -> AsyncIterator[Any]:
    url = RunUrl.parse(run_url)
    redis, keys = connect(url, name="test"), Keys(url.run)
    settle(redis, [HOME])
    yield SimpleNamespace(redis=redis, keys=keys, writer=FencedWriter(redis, keys, "me"))
    await redis.aclose()


@pytest.fixture
async def claim(context: Any) -> Claim:
    """Of a payload that is there."""
    blobs, data = RedisBlobs(context.redis, context.keys), memoryview(os.urandom(100_000))
    claims = [await blobs.put("_", data, "fp32", 60.0) for _ in range(2)]  # one here, one there
    return next(claim for claim in claims if blob_slot(claim.id) == HOME)


def claim_of(home: int) -> Claim:
    return make_claim("_", memoryview(b"theta"), "fp32", payload_id(home))


def model_of(claim: Claim) -> Any:
    versions = [Version.stored({"theta": claim}, 0)]
    return SimpleNamespace(versions=versions, prepared={}, uncommitted=None, spec=make_spec("r"))


async def test_nothing_is_remembered_of_what_was_released(context: Any, claim: Claim) -> None:
    """A run has new versions for months."""
    extra_slots, writer = PayloadSlots(context, model_of(claim), ()), context.writer
    await extra_slots._keep(HOME)
    assert writer.lasting
    writer.released.append(Released(claim, 0.0, 0.0))
    await extra_slots._release(HOME, writer.released)
    assert not writer.lasting


async def test_what_is_superseded_while_it_is_kept_can_still_be_fetched(context: Any, claim: Claim) -> None:
    model, keep = model_of(claim), context.writer.keep

    async def superseded(claim: Claim) -> None:
        await keep(claim)
        model.versions.clear()

    context.writer.keep = superseded
    extra_slots = PayloadSlots(context, model, ())
    await extra_slots._keep(HOME)
    await extra_slots._release(HOME, context.writer.released)
    assert await RedisBlobs(context.redis, context.keys).has(claim)


async def test_what_was_released_runs_out_in_time(context: Any, claim: Claim) -> None:
    """While a term goes on as soon as was said; at its end late enough for whoever comes next."""
    extra_slots, writer, [key] = (
        PayloadSlots(context, model_of(claim), ()),
        context.writer,
        chunk_keys(context.keys, claim),
    )
    for ends, left_s in ((extra_slots._release, 60.0), (lambda *_: extra_slots.part(), ORPHAN_S)):
        writer.released = [Released(claim, 60.0, 0.0)]
        await ends(HOME, writer.released)
        assert left_s / 2 < await context.redis.pttl(key) / 1000 <= left_s
        assert not writer.released
    writer.released = [Released(claim, 0.0, 0.0)]
    await extra_slots._release(HOME, writer.released)
    assert not await context.redis.exists(key)


async def test_a_merged_version_stays_before_it_is_named(context: Any, claim: Claim) -> None:
    """Also if a node has lost some of it meanwhile. A difference may run out."""
    blobs, [key], refused = RedisBlobs(context.redis, context.keys), chunk_keys(context.keys, claim), list[str]()
    context.writer.alone.add(HOME)  # no replica is waited for
    kept = [await blobs.get(claim, claim.bytes)]
    await context.redis.unlink(key)

    async def upload_again(version: Version) -> None:
        await blobs.put_again(version.claims["theta"], kept.pop(), 60.0)

    async def persist(action: Any, what: str, **options: Any) -> Any:
        try:
            return await action()
        except WriteRefused:
            refused.append(what)
            raise

    context.persist = persist
    model: Any = SimpleNamespace(upload_again=upload_again)
    difference = claim.model_copy(update={"id": payload_id(HOME)})
    await persist_in_other_slots(context, model, Version.stored({"theta": claim, "difference": difference}, 0))
    assert refused == ["persist the model"]
    assert await context.redis.pttl(key) == -1


class Over(Exception):
    """There is nothing more to look at."""


@pytest.mark.parametrize(
    ("replicas", "certain"),
    [
        ([[100], [119], [120]], 10.0),
        ([[100, 120], [120, 119], [130, 130]], 10.0),
        ([[], []], 10.0 - DISK_S),
        ([[100], [119], [119]], -math.inf),
    ],
    ids=["a replica has it", "all of them have it", "there is none", "it lags behind"],
)
async def test_writes_are_certain_once_no_fail_over_can_lose_them(
    context: Any, monkeypatch: pytest.MonkeyPatch, replicas: list[list[int]], certain: float
) -> None:
    """The server is looked at each second from 10 on, and has written 120 bytes by then."""
    model: Any = SimpleNamespace()
    now, looks, extra_slots = 8.0, iter(replicas), PayloadSlots(context, model, ())

    async def info(redis: Any) -> dict[str, Any]:
        if (offsets := next(looks, None)) is None:
            raise Over
        there = {f"slave{n}": {"state": "online", "offset": offset, "lag": 0} for n, offset in enumerate(offsets)}
        return {"master_repl_offset": 120, **there}

    def clock() -> float:
        nonlocal now
        now += 1.0
        return now

    monkeypatch.setattr(payload_slots, "LOOK_EVERY_S", 0.0)
    monkeypatch.setattr(payload_slots, "_info", info)
    monkeypatch.setattr(payload_slots, "time", SimpleNamespace(monotonic=clock))
    with pytest.raises(Over):
        await extra_slots._watch_run()
    assert extra_slots._certain == certain


async def test_a_node_with_payloads_is_watched(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whether it answers, is full, and has a replica. The next term looks itself."""
    told, writer = list[tuple[Any, ...]](), SimpleNamespace(alone=set[int]())
    outages = SimpleNamespace(
        note=lambda *said, **how: told.append((*said, *how)), forget=lambda what: told.append((what,))
    )
    context: Any = SimpleNamespace(redis=None, keys=Keys("run"), writer=writer, outages=outages)
    extra_slots, seen = PayloadSlots(context, model_of(claim_of(HOME)), ()), list[tuple[Any, ...]]()
    looks: list[Any] = [
        OSError(),
        {"run_id": "x", "connected_slaves": 0, "maxmemory": 100, "used_memory": 90},
        OSError(),
        {"run_id": "y", "connected_slaves": 1, "maxmemory": 100, "used_memory": 10},
    ]

    async def info(redis: Any) -> Any:
        seen.append((extra_slots._run_ids.get(HOME), extra_slots.fullest, *writer.alone))
        if not looks:
            raise Over
        if isinstance(said := looks.pop(0), Exception):
            raise said
        return said

    monkeypatch.setattr(payload_slots, "LOOK_EVERY_S", 0.0)
    monkeypatch.setattr(payload_slots, "_info", info)
    monkeypatch.setattr(payload_slots, "node_of", lambda redis: "10.0.0.7:1")
    with pytest.raises(Over):
        await extra_slots._watch(HOME)
    silent, full = "payloads in {run/0005}", "memory for 0005"
    says = "does not answer: operations on its payloads are waiting"
    assert told == [
        (silent, f"a node of the cluster {says}", "is_reason"),
        (silent, None),
        (full, "10.0.0.7:1 is 80% full or more: no round opens; raise its maxmemory"),
        (silent, f"10.0.0.7:1 {says}", "is_reason"),
        (silent, None),
        (full, None),
        (silent,),
        (full,),
    ]
    assert seen == [(None, 0.0), (None, 0.0), ("x", 0.9, HOME), ("x", 0.9, HOME), ("y", 0.1)]


async def test_what_has_neither_end_nor_name_gets_an_end_from_who_leads(context: Any, claim: Claim) -> None:
    blobs = RedisBlobs(context.redis, context.keys)
    orphan = claim.model_copy(update={"id": payload_id(HOME)})
    await blobs.put_again(orphan, await blobs.get(claim, claim.bytes), 60.0)
    [named], [nameless] = chunk_keys(context.keys, claim), chunk_keys(context.keys, orphan)
    extra_slots = PayloadSlots(context, model_of(claim), ())
    assert await context.writer.acquire(60.0) is None
    for leads in (False, True):
        await context.redis.persist(named)
        await context.redis.persist(nameless)
        await context.redis.set(context.keys.epoch, context.writer.token if leads else "9:another")
        await extra_slots._sweep(HOME)
        left_ms = await context.redis.pttl(nameless)
        assert (0 < left_ms <= 1000 * ORPHAN_S) if leads else left_ms == -1
        assert await context.redis.pttl(named) == -1


async def test_what_a_server_does_not_say_is_not_known() -> None:
    async def info(*sections: str) -> dict[str, Any]:
        if refused:
            raise CommandRefused("no")
        return dict.fromkeys(sections)

    for refused in (False, True):
        found = await payload_slots._info(SimpleNamespace(info=info))
        assert list(found) == ([] if refused else ["server", "memory", "replication"])


def test_what_info_says_of_a_replica_and_of_room() -> None:
    replica = {"state": "online", "lag": LAG_S}
    others = ({**replica, "state": "wait_bgsave"}, {**replica, "lag": LAG_S + 1}, "online")
    assert [payload_slots._may_take_over(said) for said in (replica, *others)] == [True, False, False, False]
    room = {"maxmemory": 1000, "used_memory": 900, "mem_not_counted_for_evict": 400}
    assert [payload_slots._share(said) for said in (room, {**room, "maxmemory": 0}, {})] == [0.5, 0.0, 0.0]
