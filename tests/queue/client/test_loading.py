"""A server that is still reading its data is waited for, and whoever waits is told.

`key-load-delay`, Valkey's own setting for tests, stands for a slow disk. While it loads a server looks at its clients
once in 1,024 commands.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import redis

from anabranch.commands.doctor import examine
from anabranch.errors import ServerError, ServerUnreachable
from anabranch.orchestrator.synchronizer import Synchronizer
from anabranch.queue.client import connection
from anabranch.queue.client import preflight as fitness
from anabranch.queue.client.connection import connect
from anabranch.queue.client.preflight import check_server
from anabranch.queue.client.url import RunUrl
from anabranch.queue.server import embedded
from anabranch.queue.server.embedded import EmbeddedServer, ServerOptions
from tests.conftest import ServerFactory
from tests.support.wait import wait_until

KEYS = 40_000


@pytest.fixture
def data(server_factory: ServerFactory, tmp_path: Path) -> Path:
    """A server's folder with so many keys."""
    server = server_factory(directory=tmp_path / "data")
    with redis.Redis.from_url(server.url) as client, client.pipeline(transaction=False) as pipe:
        for number in range(KEYS):
            pipe.set(f"anabranch:{number}", b"")
        pipe.execute()
    server.stop()
    return tmp_path / "data"


def slow_server(data: Path, monkeypatch: pytest.MonkeyPatch, *, loads_s: float) -> EmbeddedServer:
    plain = EmbeddedServer._config
    delay = f"key-load-delay {round(loads_s / KEYS * 1e6)}\n"
    monkeypatch.setattr(EmbeddedServer, "_config", lambda self, directory: plain(self, directory) + delay)
    monkeypatch.setattr(embedded, "REPORT_AFTER_S", 0.0)
    monkeypatch.setattr(embedded, "REPORT_AGAIN_S", 0.0)
    return EmbeddedServer(ServerOptions(data))


@asynccontextmanager
async def starting(server: EmbeddedServer) -> AsyncIterator[RunUrl]:
    """While it loads; it is ended with the block."""

    async def hold() -> None:
        async with server:
            await asyncio.Event().wait()

    task = asyncio.create_task(hold(), name="hold the server")
    try:
        await wait_until(lambda: server.running and server._pid is not None, "its process is there")
        yield RunUrl.parse(f"{server.url}?run=any")
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def test_a_start_ends_when_everything_is_read(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    server = slow_server(data, monkeypatch, loads_s=2)
    try:
        server.start()
        with redis.Redis.from_url(server.url) as client:
            assert client.info("persistence")["loading"] == 0
            assert client.dbsize() == KEYS
    finally:
        server.stop()


async def test_nobody_has_to_wait_for_it(
    data: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    server = slow_server(data, monkeypatch, loads_s=3600)
    async with starting(server):
        await wait_until(lambda: "loading its data" in caplog.text, "it says what it waits for")
    assert not server.running


def test_one_that_gets_no_further_is_given_up(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(embedded, "STALLED_S", 0.0)
    monkeypatch.setattr(embedded, "_bytes_read", lambda pid: 7)
    server = slow_server(data, monkeypatch, loads_s=3600)
    with pytest.raises(ServerError, match="did not answer within"):
        server.start()
    assert not server.running


async def test_whoever_joins_waits_until_it_has_loaded(
    run_url: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(fitness, "REPORT_AGAIN_S", 0.0)
    url = RunUrl.parse(run_url)
    redis = connect(url, name="test")
    well = await redis.info()
    said = [{**well, "loading": 1, "loading_loaded_perc": done, "loading_eta_seconds": 9} for done in (34.2, 71.0)]

    async def info() -> dict[str, Any]:
        return said.pop(0) if said else well

    monkeypatch.setattr(redis, "info", info)
    assert await check_server(redis, url, patient=True) == well
    assert "it is still loading its data, 34 % so far, about 9 s left" in caplog.text
    assert "71 % so far" in caplog.text
    await redis.aclose()


async def test_one_that_never_answers_is_given_up_in_time(run_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fitness, "REPORT_AFTER_S", 0.0)
    monkeypatch.setattr(fitness, "CONNECT_S", 0.01)
    monkeypatch.setattr(fitness, "REPORT_AGAIN_S", 3600.0)
    url = RunUrl.parse(run_url)
    redis = connect(url, name="test")
    monkeypatch.setattr(redis, "info", asyncio.Event().wait)
    async with asyncio.timeout(10):
        with pytest.raises(ServerUnreachable, match="no answer in 0 s"):
            await check_server(redis, url)
    await redis.aclose()


async def answers(url: RunUrl) -> bool:
    redis = connect(url, name="test", retries=0)
    try:
        return bool(await redis.info("server"))
    except connection.OUTAGE:
        return False
    finally:
        await redis.aclose()


async def test_the_doctor_says_how_far_it_is(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with starting(slow_server(data, monkeypatch, loads_s=30)) as url:
        await wait_until(lambda: answers(url), "it listens")
        found = [check async for check in examine(url)]
    assert found[-1].what == "persistence"
    assert "still loading its data, " in found[-1].says


async def test_a_server_that_says_nothing(
    server_factory: ServerFactory, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """It loads commands of many megabytes from a slow disk."""
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(fitness, "REPORT_AFTER_S", 0.05)
    server = server_factory()
    url = RunUrl.parse(f"{server.url}?run=any")
    redis = connect(url, name="test")
    os.kill(server.pid, signal.SIGSTOP)
    try:
        waiting = asyncio.create_task(check_server(redis, url, patient=True), name="wait")
        await wait_until(
            lambda: "accepts connections but does not answer" in caplog.text, "it says what it waits for"
        )
        monkeypatch.setattr(fitness, "CONNECT_S", 0.2)
        caplog.clear()
        hurried = connect(url, name="test")
        with pytest.raises(ServerUnreachable, match="it may be loading its data: look at its log"):
            await check_server(hurried, url)
        assert "waiting: " in caplog.text, "it says so before it gives up"
        await hurried.aclose()
    finally:
        os.kill(server.pid, signal.SIGCONT)
    assert (await waiting)["loading"] == 0
    await redis.aclose()


async def test_a_synchronizer_that_waits_for_its_server_can_be_ended(
    server_factory: ServerFactory, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(fitness, "REPORT_AFTER_S", 0.05)
    server = server_factory()
    synchronizer = Synchronizer(RunUrl.parse(f"{server.url}?run=any"))
    os.kill(server.pid, signal.SIGSTOP)
    try:
        task = asyncio.create_task(synchronizer.run(), name="synchronizer")
        await wait_until(
            lambda: "accepts connections but does not answer" in caplog.text, "it says what it waits for"
        )
        synchronizer.end()
        await task
    finally:
        os.kill(server.pid, signal.SIGCONT)
