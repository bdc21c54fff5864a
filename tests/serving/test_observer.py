"""A worker looks at a real address, a file, or a function; what does not answer is unknown, and said."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from anabranch.errors import UsageError
from anabranch.queue.protocol.messages import Load
from anabranch.serving import observer
from anabranch.serving.readings import Hook, Source
from tests.support.samples import VLLM
from tests.support.wait import wait_until


@asynccontextmanager
async def looking(source: Source) -> AsyncIterator[list[Load]]:
    seen: list[Load] = []
    task = asyncio.create_task(observer.watch(source, 0.02, seen.append))
    try:
        yield seen
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


@asynccontextmanager
async def served(page: list[str]) -> AsyncIterator[str]:
    """The newest of these texts; an empty one is an error."""

    async def metrics(_: web.Request) -> web.Response:
        return web.Response(text=page[-1], status=200 if page[-1] else 500)

    app = web.Application()
    app.router.add_get("/metrics", metrics)
    runner = web.AppRunner(app)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    try:
        yield f"http://127.0.0.1:{runner.addresses[0][1]}/metrics"
    finally:
        await runner.cleanup()


async def test_a_server_that_stops_answering_is_unknown_and_said_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(observer, "UNKNOWN_AFTER_S", 0.1)
    caplog.set_level(logging.INFO, logger="anabranch.worker")
    page = [VLLM]
    async with served(page) as url, looking(Source(url, objective_s=0.5)) as seen:
        await wait_until(lambda: seen and (seen[-1].pressure or 0) > 0.5, "it has a pressure")
        page.append("")
        await wait_until(lambda: seen[-1].pressure is None, "it is unknown")
        assert seen[-1].requests == 0, "totals stay"
        count = len(seen)
        await wait_until(lambda: len(seen) > count + 3, "it looks on")
        page.append(VLLM)
        await wait_until(lambda: seen[-1].pressure is not None, "it is known again")
    [lost] = [record.message for record in caplog.records if record.levelno == logging.WARNING]
    assert "500" in lost
    assert "this worker synchronizes like any other" in lost
    assert any("answers again" in record.message for record in caplog.records)


@pytest.mark.parametrize("bucket", ["", '{le="1"}'])
async def test_figures_that_make_no_sense_are_unknown(bucket: str) -> None:
    latency = "vllm:time_to_first_token_seconds"
    page = f"vllm:num_requests_running 1\n{latency}_count 3\n{latency}_bucket{bucket} +Inf\n"
    async with served([page]) as url, looking(Source(url)) as seen:
        await wait_until(lambda: len(seen) > 3, "it looks on")
        assert {load.pressure for load in seen} == {None}


async def test_a_file_that_nobody_writes_any_more_is_unknown(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(observer, "UNKNOWN_AFTER_S", 0.05)
    monkeypatch.setattr(observer, "OLD_S", 0.2)
    file = tmp_path / "pressure"
    file.write_text("\ufeff0.25\r\n", "utf-8")  # as Windows writes it
    async with looking(Source(file)) as seen:
        await wait_until(lambda: seen and seen[-1].pressure == 0.25, "it is read")
        await wait_until(lambda: seen[-1].pressure is None, "it is old")
        file.write_text("0.5\n")
        await wait_until(lambda: seen[-1].pressure == 0.5, "it is new again")


@pytest.mark.parametrize("hook", [lambda: None, lambda: 1.5, lambda: float("nan"), lambda: [][0]])
async def test_a_function_that_says_no_pressure_makes_none(monkeypatch: pytest.MonkeyPatch, hook: Hook) -> None:
    monkeypatch.setattr(observer, "UNKNOWN_AFTER_S", 0.05)
    async with looking(Source(hook)) as seen:
        await wait_until(lambda: len(seen) > 5, "it looks on")
        assert {load.pressure for load in seen} == {None}


@pytest.mark.parametrize("where", ["localhost:8000/metrics", "", "file:///x"])
def test_an_address_that_is_none_is_refused_at_once(where: str) -> None:
    with pytest.raises(UsageError, match="expected an address, as in http://localhost:8000/metrics"):
        Source(where)


@pytest.mark.parametrize("objective_s", [0.0, -1.0, float("nan"), float("inf")])
def test_an_objective_is_a_time(objective_s: float) -> None:
    with pytest.raises(UsageError, match="--slo-s"):
        Source("http://localhost/metrics", objective_s=objective_s)


async def test_a_server_is_read_with_the_names_and_the_objective_that_were_said() -> None:
    """Of 20 answers more 12 took longer than half a second."""
    later = VLLM.replace(" 70.0", " 78.0").replace(" 90.0", " 102.0").replace(" 100.0", " 120.0")
    names, page = {"vllm:num": "sglang:num", "requests_running": "running_reqs"}, [VLLM, later]
    for ours, theirs in names.items():
        page = [text.replace(ours, theirs) for text in page]
    page = [text.replace("vllm:", "sglang:") for text in page]
    told = page[:1]
    async with served(told) as url, aiohttp.ClientSession() as http:
        look = observer._look_of(Source(url, "sglang", objective_s=0.5), http)
        assert (await look()).requests == 0
        told += page[1:]
        load = await look()
    assert (load.requests, load.late) == (20, 12)
