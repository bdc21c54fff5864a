"""How often a member reports, and what its reports leave on the server."""

from __future__ import annotations

import asyncio
import math
from contextlib import AsyncExitStack
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from anabranch.queue.client.runs import holdings
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.messages import Load, Progress, RangeProgress, decode
from anabranch.queue.protocol.records import RunRecord
from anabranch.workers.member import heartbeat
from anabranch.workers.member.client import Client
from anabranch.workers.member.connection import RunConnection
from anabranch.workers.member.heartbeat import Heartbeats, Vitals, pause_s
from anabranch.workers.member.registration import Identity
from tests.support.harness import make_spec
from tests.support.wait import wait_until


@pytest.mark.parametrize(("heartbeat_s", "busy", "calm"), [(1.0, 0.1, 0.9), (30.0, 0.1, 1.0), (0.1, 0.05, 0.09)])
def test_where_no_round_waits_for_steps_they_are_reported_less_often(
    heartbeat_s: float, busy: float, calm: float
) -> None:
    assert pause_s(heartbeat_s, calm=False) == pytest.approx(busy)
    assert pause_s(heartbeat_s, calm=True) == pytest.approx(calm), "and still once a heartbeat"


@pytest.mark.parametrize(("spacing_s", "expected"), [(math.inf, 0.1), (1.0, 0.1), (0.08, 0.04), (0.001, 0.025)])
def test_frequent_rounds_get_more_reports_up_to_a_limit(spacing_s: float, expected: float) -> None:
    assert pause_s(1.0, calm=False, spacing_s=spacing_s) == pytest.approx(expected)
    assert pause_s(1.0, calm=True, spacing_s=spacing_s) == pytest.approx(0.9)


def test_the_first_step_counts_whole_and_later_ones_a_quarter() -> None:
    vitals = Vitals()
    vitals.stepped(2.0)
    assert vitals.step_s == 2.0
    vitals.stepped(4.0)
    assert vitals.step_s == 2.5


async def test_nothing_is_left_of_a_run_that_was_removed(
    run_url: str, run_name: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with AsyncExitStack() as stack:
        connection = RunConnection.to(RunUrl.parse(run_url), "w")
        connection.close_with(stack)
        heartbeats, progress = Heartbeats(connection, lambda: b"beat"), connection.keys.progress("w")
        for _ in range(2):
            await connection.redis.set(connection.keys.spec, RunRecord(make_spec(run_name), None).pack())
            for beats in (1, 2, 3):
                await heartbeats.report()
                assert await connection.redis.xlen(progress) == beats
                assert await connection.redis.ttl(progress) > 0, "also if its books were closed, and it beats on"
            await connection.redis.unlink(progress)
            await heartbeats.report()
            assert await connection.redis.ttl(progress) > 0
            await connection.redis.unlink(connection.keys.spec, progress)
            await heartbeats.report()
            await heartbeats.report()
            assert await holdings(connection.redis, run_name) == {}
    said = [record.getMessage() for record in caplog.records if "is not merged until" in record.getMessage()]
    assert len(said) == 2, "once each time"
    assert said[0].startswith(f"no run {run_name!r} on this server; there is none: it was removed or lost.")


def test_a_heartbeat_has_all_that_was_measured() -> None:
    vitals = Vitals(
        step_s=0.5,
        loss=2.5,
        train_s=7.0,
        rest_s=3.0,
        life_s=11.0,
        idle=True,
        waiting_for_data=True,
        heldout_loss=2.25,
        measured_tokens=500,
        load=Load(pressure=0.5),
        yielded_s=1.0,
        logged={"accuracy": 0.75},
    )
    books = {
        "steps": 14,
        "processed": 1400,
        "adopted": [3],
        "held": [100],
        "discarded": [5],
        "pending": [95],
        "read": 9,
        "leased": 2,
        "leases": [RangeProgress(number=2, delivered=10, settled=5)],
    }
    learner: Any = SimpleNamespace(timeline="0-a", ledger=SimpleNamespace(report=lambda: books))
    process = {"bytes_sent": 800, "memory_bytes": 900, "transfer_s": 0.25, "uploading": True, "downloading": True}
    measured = {name: value for name, value in vars(vitals).items() if name not in ("waiting_for_data", "yielded_s")}
    everything = {**measured, **books, **process, "incarnation": 7, "timeline": "0-a", "diverged": False}
    assert everything.keys() == Progress.model_fields.keys()
    assert vitals.message(7, learner, **process) == Progress(**everything)
    for loss in (math.nan, math.inf):
        for spoilt in (replace(vitals, loss=loss), replace(vitals, heldout_loss=loss)):
            assert spoilt.message(7, learner).diverged
    assert not replace(vitals, loss=None, heldout_loss=None).message(7, learner).diverged


async def test_a_step_is_reported_long_before_the_next_heartbeat_is_due(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heartbeat, "USUAL_INTERVAL_S", 0.0)
    reports, tries = list[int](), list[float]()

    async def persist(report: Any, what: str, longest_s: float) -> None:
        tries.append(longest_s)
        await report()

    connection: Any = SimpleNamespace(
        name="w", keys=SimpleNamespace(progress=lambda name: name), persist=persist, pulse=None
    )
    heartbeats = Heartbeats(connection, lambda: reports.append(1))
    beating = asyncio.create_task(heartbeats.beat(3600.0), name="beat")
    for count in range(1, 4):
        await wait_until(lambda count=count: len(reports) >= count, "it reports")
        for _ in range(10):
            await asyncio.sleep(0)
        assert len(reports) == count, "and waits for the next step"
        heartbeats.due.set()
    beating.cancel()
    await asyncio.gather(beating, return_exceptions=True)
    assert set(tries) == {3600.0}, "after an outage it does not hesitate for longer"


def test_a_members_heartbeat_says_what_its_process_measures(nobody: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("anabranch.workers.member.client.resident_bytes", lambda: 900)
    client = Client(RunUrl.parse(f"{nobody}?run=r"), Identity("w"))
    books = {
        "steps": 1,
        "processed": 2,
        "adopted": [3],
        "held": [2],
        "discarded": [0],
        "pending": [2],
        "read": 9,
        "leased": 0,
        "leases": [],
    }
    learner = SimpleNamespace(timeline="0-a", ledger=SimpleNamespace(report=lambda: books))
    life: Any = SimpleNamespace(
        number=7,
        learner=learner,
        transfers=SimpleNamespace(transfer_s=0.25),
        outbox=SimpleNamespace(is_uploading=True),
        is_downloading=True,
    )
    client.current, client._lasting.bytes_sent = life, 800
    assert client._progress() is None, "before it has joined"
    client.joined.set()
    said = client._progress()
    assert said is not None
    expected = {"incarnation": 7, "timeline": "0-a", "bytes_sent": 800, "memory_bytes": 900, "transfer_s": 0.25}
    assert decode(said, "r") == Progress(**books, **expected, step_s=0.0, uploading=True, downloading=True)
