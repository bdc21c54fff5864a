"""What one member may cost the others: what is too long or too much is set aside, with a reason, and rounds go on."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from redis.exceptions import ResponseError

from anabranch.errors import InvitationOver, ReplyTooLong
from anabranch.orchestrator import inbox
from anabranch.orchestrator.housekeeping import payload_quotas
from anabranch.queue.client.connection import OUTAGE, connect
from anabranch.queue.client.streams import StreamReader
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.keys import Keys
from tests.support.harness import bench, make_spec
from tests.support.network.secured_runs import connected, invited, open_run, training
from tests.support.wait import PATIENCE_S, wait_until

LONG = 48 * 2**20


async def test_a_long_entry_in_an_inbox_is_set_aside_unread(run_url, run_name):
    async with bench(run_url, make_spec(run_name)) as run:
        run.add("honest")
        run.add("other")
        await run.reach(1)
        inbox_of = Keys(run_name).contributions("honest")
        await run.redis.xadd(inbox_of, {"m": b"x" * LONG})
        said = await run.logged_events("refused")
        assert any(f"an oversized entry of {LONG + 1:,} bytes was skipped" in event["reason"] for event in said), said
        await run.reach(max(run.versions()) + 2)
        assert await run.redis.memory_usage(inbox_of) < LONG, "it is deleted"


async def test_nobody_fills_the_reader_whatever_he_writes(run_url, run_name):
    """Neither by one entry nor by many, nor where joiners give their names."""
    url = RunUrl.parse(run_url)
    redis = connect(url, name="test", most_bytes=inbox.MAX_REPLY_BYTES)
    try:
        reader, (long, many, few) = StreamReader(), [Keys(run_name).contributions(name) for name in ("a", "b", "c")]
        for stream in (long, many, few):
            reader.follow(stream)
        await redis.xadd(long, {"m": b"x" * LONG})
        await redis.xadd(long, {"m": b"after"})
        for _ in range(200):
            await redis.xadd(many, {"m": b"y" * 60_000})
        await redis.xadd(few, {"m": b"honest"})
        with pytest.raises(ReplyTooLong):
            await redis.xrange(long)
        entries = await reader.read(redis, None)
        assert sum(len(entry.fields.get(b"m", b"")) for entry in entries) < inbox.MAX_REPLY_BYTES
        assert [entry.too_long for entry in entries if entry.stream == long] == [LONG + 1, 0]
        assert [entry.fields for entry in entries if entry.stream == few] == [{b"m": b"honest"}]
        while len(entries) < 203:
            more = await reader.read(redis, None)
            assert more, "the rest is read later"
            entries += more
        assert len({(entry.stream, entry.id) for entry in entries}) == 203
    finally:
        await redis.aclose()


async def test_a_long_name_of_a_joiner_is_not_read(run_url, run_name, caplog):
    async with bench(run_url, make_spec(run_name)) as run:
        await run.redis.publish(Keys(run_name).knock, b"x" * (inbox.MAX_REPLY_BYTES + 1))
        await wait_until(lambda: "on the join channel was skipped" in caplog.text, "it is said")
        run.add("honest")
        await run.reach(1)


async def flood(redis, name, stop):
    """Payloads of a megabyte, one after the other, until it is refused."""
    number = 0
    with suppress(*OUTAGE, InvitationOver):
        while not stop.is_set():
            number += 1
            with suppress(ResponseError):  # the server is full for a moment
                await redis.set(Keys("run").blob(name, "f", number), b"x" * 2**20, px=600_000)


@pytest.mark.processes
async def test_who_fills_the_server_is_held_back_and_rounds_go_on(tmp_path, monkeypatch):
    monkeypatch.setattr(payload_quotas, "MIN_BYTES", 10 * 2**20)
    monkeypatch.setattr(payload_quotas, "LOOK_EVERY_S", 0.1)
    async with open_run(tmp_path / "run", payloads="") as running:
        guest, synchronizer, stop = await invited(running.url, "guest"), running.synchronizer, asyncio.Event()
        async with connected(running.url) as redis, connected(guest) as greedy, training(running.url, "honest"):
            await redis.config_set("maxmemory", "40mb")
            flooding = asyncio.create_task(flood(greedy, "guest", stop))
            await asyncio.wait({flooding}, timeout=PATIENCE_S)
            stop.set()
            await flooding
            with pytest.raises(InvitationOver):
                await greedy.ping()

            def reasons():
                return [event["reason"] for event in synchronizer.event_log.recent if event["kind"] == "trouble"]

            # The guest is cut off before the synchronizer records why.
            await wait_until(lambda: len(reasons()) >= payload_quotas.VIOLATIONS_UNTIL_REVOKED, "all is recorded")
            assert all(reason.startswith("guest had ") for reason in reasons())
            revoked = "its data was deleted, and its invitation was revoked"
            assert any(reason.endswith(revoked) for reason in reasons())
            before = [fragment.version for fragment in synchronizer.core.state.fragments]
            await wait_until(
                lambda: all(f.version > v for f, v in zip(synchronizer.core.state.fragments, before, strict=True)),
                "rounds go on",
            )
