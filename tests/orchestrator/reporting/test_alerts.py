"""Alerts: each thing that is wrong once, and once when it is over; nothing for what passes at once."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from aiohttp import web

from anabranch.errors import ServerUnreachable, UsageError
from anabranch.orchestrator.reporting import alerts
from anabranch.orchestrator.reporting.alerts import HOLD_S, OVER_S, Alerts, check_receiver, send_alerts
from tests.support.wait import wait_until

FULL = {"kind": "full server", "tone": "warn", "says": "the server is 81% full", "remedy": "raise its maxmemory"}
QUIET = {"kind": "no evaluator", "tone": "quiet", "says": "nobody measures", "remedy": "start one"}


def told(told_at: dict[int, list[dict[str, str]]], until: int) -> list[tuple[int, str]]:
    """Seconds and texts, if findings are these from each second on."""
    watch, found, now = Alerts("mine"), list[tuple[int, str]](), list[dict[str, str]]()
    for second in range(until):
        now = told_at.get(second, now)
        found += [(second, alert["text"]) for alert in watch.take(now, float(second))]
    return found


def test_each_finding_is_told_once_and_when_it_is_over() -> None:
    more = {**FULL, "says": "the server is 90% full"}
    assert told({0: [], 5: [FULL, QUIET], 30: [more], 60: []}, 200) == [
        (5 + HOLD_S, "run mine: the server is 81% full; raise its maxmemory"),
        (59 + OVER_S, "run mine: resolved: the server is 90% full"),
    ]


def test_what_comes_and_goes_is_one_alert() -> None:
    flapping = {second: [FULL] if second % 20 < 15 else [] for second in range(200)}
    assert len(told(flapping, 200)) == 1


def test_what_passes_at_once_alarms_nobody() -> None:
    assert told({5: [FULL], 5 + int(HOLD_S) - 2: []}, 100) == []


async def nothing() -> dict[str, Any]:
    """What another leader has found."""
    return {"findings": []}


async def test_trouble_that_goes_on_under_another_leader_is_not_over(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, seconds in {"HOLD_S": 0.0, "OVER_S": 0.003, "LOOK_S": 0.001}.items():
        monkeypatch.setattr(alerts, name, seconds)
    received, looks = list[str](), 0
    there = [FULL]

    class Receiver:
        """In the place of a session, and of its answers."""

        def __init__(self, **_: Any) -> None: ...

        async def __aenter__(self) -> Receiver:
            return self

        async def __aexit__(self, *_: object) -> None: ...

        def post(self, url: str, json: dict[str, str]) -> Receiver:
            received.append(json["status"])
            return self

        def raise_for_status(self) -> None: ...

    async def stored() -> dict[str, Any]:
        nonlocal looks
        looks += 1
        if looks == 2:  # the server does not answer for a moment
            raise ServerUnreachable("nobody")
        return {"findings": [*there, {**FULL, "kind": "no worker"}]}

    monkeypatch.setattr(alerts, "ClientSession", Receiver)
    shown: dict[str, Any] = {"run": "mine", "leader": True, "findings": [FULL]}
    sending = asyncio.create_task(send_alerts("http://hook", lambda: shown, stored), name="alerts")
    try:
        await wait_until(lambda: received, "it is told")
        shown |= {"leader": False, "findings": [{**QUIET, "kind": "standby"}]}
        await wait_until(lambda: looks > 5, "it looks what the leader says")
        assert received == ["firing"], "and of what the leader found itself it says nothing"
        there.clear()
        await wait_until(lambda: len(received) > 1, "it is over")
        assert received == ["firing", "resolved"]
    finally:
        sending.cancel()
        await asyncio.gather(sending, return_exceptions=True)


async def test_they_arrive_though_the_receiver_was_away(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """While another one leads, that one tells."""
    for name in ("HOLD_S", "OVER_S", "LOOK_S", "AGAIN_S"):
        monkeypatch.setattr(alerts, name, 0.01)
    received: list[Any] = []
    failures = iter([503])

    async def receive(request: web.Request) -> web.Response:
        status = next(failures, 200)
        if status == 200:
            received.append(await request.json())
        return web.Response(status=status)

    app = web.Application()
    app.router.add_post("/hook", receive)
    runner = web.AppRunner(app)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    port = runner.addresses[0][1]
    shown: dict[str, Any] = {"run": "mine", "leader": True, "findings": [FULL]}
    standby = {**shown, "leader": False, "findings": [{**FULL, "kind": "standby"}]}
    looks = iter([standby] * 5)
    url = f"http://127.0.0.1:{port}/hook"
    sending = asyncio.create_task(send_alerts(url, lambda: next(looks, shown), nothing), name="alerts")
    try:
        await wait_until(lambda: received, "it arrives")
        assert {**received[0], "time": 0} == {
            **FULL,
            "status": "firing",
            "run": "mine",
            "time": 0,
            "text": "run mine: the server is 81% full; raise its maxmemory",
        }
        again = "an alert could not be sent (status 503) and will be retried; check --alert-url"
        assert caplog.messages == [again], "without the address, which may be a secret"
        shown["findings"] = []
        await wait_until(lambda: len(received) > 1, "it is over")
        assert (received[1]["status"], received[1]["kind"]) == ("resolved", "full server")
    finally:
        sending.cancel()
        await asyncio.gather(sending, return_exceptions=True)
        await runner.cleanup()


async def test_they_go_through_the_proxy_that_the_environment_names(
    nobody: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("HOLD_S", "LOOK_S"):
        monkeypatch.setattr(alerts, name, 0.01)
    seen: list[bytes] = []

    async def proxy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        seen.append(await reader.readline())
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(proxy, "127.0.0.1", 0)
    monkeypatch.delenv("no_proxy", raising=False)
    monkeypatch.delenv("NO_PROXY", raising=False)
    monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
    away = nobody.replace("redis://", "http://").replace("/0", "/hook")
    shown = {"run": "mine", "leader": True, "findings": [FULL]}
    sending = asyncio.create_task(send_alerts(away, lambda: shown, nothing), name="alerts")
    try:
        await wait_until(lambda: seen, "the proxy is asked")
        assert seen[0].decode().split()[:2] == ["POST", away]
    finally:
        sending.cancel()
        await asyncio.gather(sending, return_exceptions=True)
        server.close()


def test_an_address_that_takes_no_post_is_refused() -> None:
    with pytest.raises(UsageError, match="expected a URL that accepts a POST"):
        check_receiver("ops@example.org")
