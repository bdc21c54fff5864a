"""Records that members read: the run's definition, and `state` in one consistent picture."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import fields, replace
from types import SimpleNamespace
from typing import Any

import pytest
from redis.asyncio import Redis

from anabranch.errors import MalformedMessage
from anabranch.model import layout_for
from anabranch.queue.payloads.blobs import make_claim
from anabranch.queue.protocol import records
from anabranch.queue.protocol.keys import HEAD_FIELD, Keys, own_field
from anabranch.queue.protocol.messages import SCHEMA, FragmentHead, Head, Own, encode, pack
from anabranch.queue.protocol.records import RunRecord, pack_claim, read_record, read_run, read_view, unpack_claim
from anabranch.spec import RunSpec
from anabranch.workers.member.synthetic import Pace
from tests.support.harness import bench, make_spec
from tests.support.wait import PATIENCE_S, wait_until

CLAIM = make_claim("_", memoryview(b"theta"), "fp32")


@pytest.mark.parametrize("born", [True, False])
def test_a_run_record_comes_back_as_it_was(born: bool) -> None:
    spec = make_spec("r", merge={"embedding_tensors": ("*a*",)})
    layout = layout_for(spec, [("a", (3, 4)), ("b", ()), ("c", (5,))]) if born else None
    again = RunRecord.unpack(RunRecord(spec, layout).pack())
    assert again.spec == spec
    assert again.spec.hash == spec.hash
    assert again.layout == layout


def test_a_run_record_keeps_all_it_has_but_the_second_servers_password() -> None:
    layout = layout_for(make_spec("r"), [("a", (3, 4)), ("b", (5,))])
    record = RunRecord(make_spec("r"), layout, SCHEMA, "1.2", "redis://host:7/0", {"config": {"a": 1}}, (3, 9))
    record = replace(record, job=2, dropped=("a",))
    assert RunRecord.unpack(replace(record, payloads="redis://me:secret@host:7/0").pack()) == record
    assert {each.name for each in fields(record) if getattr(record, each.name) == each.default} == {"schema"}


def test_a_fragments_records_come_back_as_they_were() -> None:
    head = FragmentHead(version=7, claim=CLAIM)
    assert read_record(FragmentHead, encode(head, "r"), "r") == head
    assert unpack_claim(pack_claim(CLAIM)) == CLAIM


@pytest.mark.parametrize("data", [b"", b"\xc1", pack({"owner": "_"}), pack([1])])
def test_a_damaged_record_is_a_message_error(data: bytes) -> None:
    with pytest.raises(MalformedMessage):
        unpack_claim(data)
    with pytest.raises(MalformedMessage):
        read_record(FragmentHead, data, "r")


def test_a_record_that_is_gone_is_a_message_error() -> None:
    with pytest.raises(MalformedMessage, match="holds no fragment"):
        read_record(FragmentHead, None, "r")


async def test_before_anything_is_written_there_is_nothing_to_read(redis: Redis, run_name: str) -> None:
    assert await read_run(redis, Keys(run_name)) is None
    assert await read_view(redis, Keys(run_name), 2, 1) is None


async def test_a_snapshot_says_what_the_run_holds(redis: Redis, run_url: str, run_name: str) -> None:
    async with bench(run_url, make_spec(run_name)) as run:
        worker = run.add("w", Pace(step_s=0.003))
        await run.reach(2)
        await run.settle()
        record = await read_run(redis, run.keys)
        assert record is not None
        assert record.layout is not None
        assert record.spec == run.state.spec
        snapshot = await read_view(redis, run.keys, 2, worker.client.incarnation)
        assert snapshot is not None
        assert [fragment.version for fragment in snapshot.fragments] == run.versions()
        assert [f.theta.digest for f in snapshot.fragments] == [f.digest for f in run.state.fragments]
        assert (snapshot.head.tokens, snapshot.head.timeline) == (run.state.tokens, run.state.timeline)
        assert snapshot.head.paused
        assert not snapshot.head.stopped
        assert snapshot.own is not None
        outcomes = [verdict for verdict in snapshot.own.outcomes if verdict.fragment == 0]
        assert outcomes[-1].base == run.versions()[0] - 1
        assert all(verdict.applied and verdict.tokens > 0 for verdict in outcomes)
        last: Any = await redis.xrevrange(run.keys.broadcast, count=1)
        assert snapshot.broadcast == int(last[0][1][b"n"])


async def test_an_incarnation_that_is_over_has_no_outcomes(redis: Redis, run_url: str, run_name: str) -> None:
    async with bench(run_url, make_spec(run_name)) as run:
        run.add("w", Pace(step_s=0.003))
        await run.reach(1)
        snapshot = await read_view(redis, run.keys, 2, 12345)
        assert snapshot is not None
        assert snapshot.own is None


async def test_of_a_number_that_was_given_out_twice_each_life_has_its_own_record(redis: Redis, run_name: str) -> None:
    """As after a server that lost the first time."""
    keys, nonce = Keys(run_name), b"a" * 16
    head = Head(timeline="0-a", tokens=0, paused=False, stopped=False, asked_init=0, calls=[])
    own = Own(nonce=nonce, outcomes=[], leases=[], leave="")
    fields = {HEAD_FIELD: encode(head, run_name), own_field(1): encode(own, run_name)}
    await redis.hset(keys.state, mapping=fields)
    for asks, is_its in ((nonce, True), (b"b" * 16, False), (None, True)):
        snapshot = await read_view(redis, keys, 0, 1, asks)
        assert snapshot is not None
        assert (snapshot.own == own) is is_its
    await redis.hset(keys.state, "broadcast", "many")
    with pytest.raises(MalformedMessage, match="the number of the last broadcast entry is b'many'"):
        await read_view(redis, keys, 0, 1)


async def test_a_member_that_has_sent_nothing_has_empty_outcomes(redis: Redis, run_url: str, run_name: str) -> None:
    async with bench(run_url, make_spec(run_name)) as run:
        worker = run.add("w", Pace(steps=0))
        await wait_until(worker.ready.is_set, "it has adopted")
        snapshot = await read_view(redis, run.keys, 2, worker.client.incarnation)
        assert snapshot is not None
        assert snapshot.own is not None
        assert snapshot.own.outcomes == []


def test_the_default_spec_survives_the_record() -> None:
    assert RunRecord.unpack(RunRecord(RunSpec(), None).pack()).spec == RunSpec()


async def test_a_frozen_node_does_not_hide_the_runs_of_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever waits for a run looks for it between two such questions."""

    async def never(*_: object, **__: object) -> AsyncIterator[bytes]:
        await asyncio.Event().wait()
        yield b""

    async def at_once(*_: object, **__: object) -> AsyncIterator[bytes]:
        yield Keys("there").spec.encode()

    @asynccontextmanager
    async def nodes(*_: object, **__: object) -> AsyncIterator[list[Any]]:
        yield [SimpleNamespace(scan_iter=scan) for scan in (never, at_once)]

    monkeypatch.setattr(records, "whole_cluster", nodes)
    monkeypatch.setattr(records, "NODE_S", 0.01)
    nobody: Any = None
    async with asyncio.timeout(PATIENCE_S):
        assert await records.runs_there(nobody) == ["there"]


async def test_the_event_log_is_read_from_either_end_page_by_page(redis: Redis, run_name: str) -> None:
    keys = Keys(run_name)
    for number in range(1, 8):
        await redis.xadd(
            keys.event_log, {"e": pack({"id": number, "kind": ["even", "odd"][number % 2], "reason": ""})}
        )
        await redis.xadd(keys.event_log, {"e": b"\xc1"})  # is left out
    for page in (1, 3, 14, 1000):
        later = await records.read_event_log(redis, keys, 2, page)
        assert [event["id"] for event in later] == [3, 4, 5, 6, 7]
        found, before = list[list[int]](), ""
        while not found or before:
            events, before = await records.look_back(
                redis, keys, before, 3, lambda event: event["kind"] == "odd", page
            )
            found.append([event["id"] for event in events])
        assert found == [[7, 5, 3], [1]]


@pytest.mark.parametrize("lacking", ["phase", "members", "departed"])
def test_a_picture_that_lacks_something_is_none(lacking: str) -> None:
    whole: dict[str, Any] = {"phase": "", "members": [], "departed": []}
    assert records.read_status(pack(whole)) == whole
    del whole[lacking]
    with pytest.raises(MalformedMessage, match="the leader stores another within a second"):
        records.read_status(pack(whole))
