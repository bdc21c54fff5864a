"""How long a refusal that may pass is waited for."""

from __future__ import annotations

import asyncio
import logging
from contextlib import AsyncExitStack
from functools import partial
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest

from anabranch._version import VERSION
from anabranch.model import layout_for
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.messages import Closed, Refused, Stop, Welcome
from anabranch.queue.protocol.records import RunRecord
from anabranch.workers.member import registration
from anabranch.workers.member.connection import RunConnection
from anabranch.workers.member.registration import Identity
from anabranch.workers.member.synthetic import Pace
from tests.support.harness import bench, make_spec
from tests.support.wait import wait_until

HEARTBEAT_S = 0.3


class Clock:
    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 100.0
        monkeypatch.setattr(registration, "time", SimpleNamespace(monotonic=lambda: self.now))


def refused(*, retry: bool = True) -> Refused:
    return Refused(name="w", nonce=bytes(16), reason="'w' is in use", retry=retry)


def asking(monkeypatch: pytest.MonkeyPatch) -> tuple[Clock, registration.Registration]:
    spec = make_spec("run", workers={"heartbeat_s": HEARTBEAT_S})
    connection: Any = SimpleNamespace(keys=SimpleNamespace(broadcast="b"))
    layout = layout_for(spec, [("a", (3,)), ("b", (3,))])
    clock = Clock(monkeypatch)
    return clock, registration.Registration(connection, RunRecord(spec, None), Identity("w"), layout)


def test_it_is_looked_at_for_some_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    clock, asks = asking(monkeypatch)
    heard = 0
    while not asks._is_final(refused(), b"1:a"):
        clock.now += HEARTBEAT_S
        heard += 1
    assert heard == registration.REFUSED_HEARTBEATS + 1


def test_a_place_in_a_full_run_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """A laptop that wakes up finds its place taken: training goes on there, and must not end with an error."""
    clock, asks = asking(monkeypatch)
    full = refused().model_copy(update={"is_full": True})
    for _ in range(1000):
        assert not asks._is_final(full, b"1:a")
        clock.now += HEARTBEAT_S
    assert not asks._is_final(refused(), b"1:a"), "another refusal has its own time"


async def test_who_found_the_run_full_joins_once_somebody_has_left(
    run_url: str, run_name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registration, "REFUSED_HEARTBEATS", 0.0)  # as if all of them had passed
    monkeypatch.setattr(registration, "FULL_HEARTBEATS", 1e6)
    async with bench(run_url, make_spec(run_name, limits={"max_members": 1})) as run:
        first = run.add("a", Pace(step_s=0.005))
        await run.reach(0)
        late = run.add("b", Pace(step_s=0.005))
        await run.logged_events("turned away")
        await first.client.leave("done")
        run.kill("a")
        await wait_until(lambda: run.tasks["b"].done() or late.client.joined.is_set(), "it has joined")
        assert not run.tasks["b"].done()


def test_time_in_which_nothing_was_heard_does_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    """A laptop that slept, or an outage: its former self did not age meanwhile, either."""
    clock, asks = asking(monkeypatch)
    assert not asks._is_final(refused(), b"1:a")
    clock.now += 8 * 3600
    assert not asks._is_final(refused(), b"1:a")


def test_a_new_term_begins_to_count_anew(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leaders that die one after the other: the former self of who knocks ages with none of them."""
    clock, asks = asking(monkeypatch)
    for term in range(50):
        for _ in range(3):
            assert not asks._is_final(refused(), b"%d:a" % term)
            clock.now += HEARTBEAT_S


async def test_it_knocks_more_and_more_rarely_whatever_others_are_told(monkeypatch):
    clock, asks = asking(monkeypatch)
    asks._heartbeat_s = 60.0
    knocks = []

    async def knock(*_: Any) -> None:
        knocks.append(clock.now)

    async def hear_of_others(block_ms: int, _: str) -> list[Any]:
        clock.now += min(0.01, block_ms / 1000)
        return []

    asks._connection.persist = knock
    monkeypatch.setattr(asks._broadcast, "read", hear_of_others)
    while clock.now < 120.0:
        await asks._ask()
    pauses = [after - before for before, after in pairwise(knocks)]
    assert pauses[0] == pytest.approx(registration.REPEAT_S, abs=0.02)
    assert pauses[-1] == pytest.approx(registration.MAX_KNOCK_INTERVAL_S, abs=0.02)
    assert len(pauses) < 15


@pytest.mark.parametrize("let_in", [True, False])
async def test_it_asks_until_it_is_let_in_or_the_run_is_over(monkeypatch, caplog, let_in):
    caplog.set_level(logging.INFO, logger="anabranch.worker")
    clock, asks = asking(monkeypatch)
    monkeypatch.setattr(registration, "JITTER", (1.0, 1.0))
    nonce, did = asks._nonce, []
    mine = {"name": "w", "nonce": nonce, "retry": True}
    last = Welcome(incarnation=9, name="w", nonce=nonce) if let_in else Stop(reason="over")
    script = [
        [Welcome(incarnation=8, name="w", nonce=bytes(16)), refused(retry=False)],  # somebody else's
        [Closed(incarnations=[3], reason="left")],
        [Refused(**mine, reason="the run is full", is_full=True)],
        [],
        [Closed(incarnations=[4], reason="left")],
        [Refused(**mine, reason="'w' is in use")],
        [last],
    ]

    async def ask():
        did.append("listens")
        clock.now += HEARTBEAT_S / 2
        return script.pop(0)

    async def post(request):
        assert request == asks._request
        did.append("asks")

    async def answer(said):
        return said

    connection = SimpleNamespace(
        keys=SimpleNamespace(run="r"), post=post, is_led=lambda: answer(True), term=lambda: answer(b"1:a")
    )
    asks._connection, asks._ask = connection, ask
    asks._broadcast = SimpleNamespace(to_end=lambda: answer(None))
    found = await asks.answer()
    assert found == (registration.AcceptedRegistration(9, nonce, asks._record, asks._broadcast) if let_in else last)
    once, twice = ["asks", "listens"], ["asks", "listens", "listens"]
    assert did == [*twice, *twice, *once, *twice], "once a heartbeat, to a full run when somebody has left"
    assert caplog.messages == ["joined run r as w, incarnation 9"] * let_in


async def test_while_nobody_leads_one_request_waits(run_url: str, run_name: str) -> None:
    """Each would stay there, for as long as it takes."""
    spec, url = make_spec(run_name, workers={"heartbeat_s": 0.1}), RunUrl.parse(run_url)
    record = RunRecord(spec, None)
    layout = layout_for(spec, [("a", (3,)), ("b", (3,))])
    async with AsyncExitStack() as stack:
        connection = RunConnection.to(url, "w")
        connection.close_with(stack)
        asks, is_led = 0, connection.is_led

        async def asked(self: RunConnection) -> bool:
            nonlocal asks
            asks += 1
            return await is_led()

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(RunConnection, "is_led", asked)
            asking = asyncio.create_task(
                registration.Registration(connection, record, Identity("w"), layout).answer()
            )
            try:
                await wait_until(lambda: asks >= 3, "it looks again and again whether somebody leads")
                assert await connection.redis.xlen(connection.keys.contributions("w")) == 1
                await connection.redis.set(connection.keys.lease, "somebody", px=60_000)
                await wait_until(partial(_has_asked, connection, 3), "it asks whoever leads again and again")
            finally:
                asking.cancel()
                await asyncio.gather(asking, return_exceptions=True)


async def _has_asked(connection: RunConnection, times: int) -> bool:
    return bool(await connection.redis.xlen(connection.keys.contributions("w")) >= times)


def test_one_that_cannot_pass_is_final(monkeypatch: pytest.MonkeyPatch) -> None:
    _, asks = asking(monkeypatch)
    assert asks._is_final(refused(retry=False), b"1:a")


def test_who_joins_says_everything_of_itself() -> None:
    spec, connection = make_spec("run"), SimpleNamespace(keys=SimpleNamespace(broadcast="b"))
    layout = layout_for(spec, [("a", (3,)), ("b", (3,))])
    identity = Identity("w", "A100", "evaluator", "cuda", can_init=False, task="x" * 201, step=7, beside=True)
    said = registration.Registration(connection, RunRecord(spec, None), identity, layout)._request
    assert said.model_dump(exclude={"nonce"}) == {
        "name": "w",
        "label": "A100",
        "role": "evaluator",
        "layout_hash": layout.hash,
        "can_init": False,
        "device": "cuda",
        "release": VERSION,
        "task": "x" * 200,
        "evaluates": False,
        "quantization": "",
        "step": 7,
        "beside": True,
    }


async def test_after_a_lost_connection_it_listens_from_the_end_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """What it read before may be of a server that has lost it since."""
    _, asks = asking(monkeypatch)
    begun: list[str] = []

    async def done(*_: Any) -> list[Any]:
        return []

    async def to_end() -> None:
        begun.append("anew")

    said: Any = SimpleNamespace(cut_off=False, read=done, to_end=to_end)
    asks._broadcast, asks._connection.persist = said, done
    for cut_off in (False, True):
        said.cut_off = cut_off
        assert await asks._ask() == []
        assert begun == ["anew"] * cut_off
