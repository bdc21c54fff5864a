"""Promise 13: whoever looks on costs the run nothing. Pages that never read what they are sent are let go."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import socket
import statistics
import sys
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest
from aiohttp import ClientError, ClientSession
from playwright.async_api import Browser
from prometheus_client.parser import text_string_to_metric_families

from anabranch._util.loops import end_tasks
from anabranch.admin.operate import status
from anabranch.orchestrator.options import PageOptions
from anabranch.orchestrator.web import app as page
from anabranch.orchestrator.web.app import serve_page
from anabranch.queue.client.connection import connect
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.messages import pack
from anabranch.workers.member.synthetic import Pace, SyntheticWorker
from benchmarks.common.ports import reserved_port
from tests.conftest import ServerFactory
from tests.support.browser import launched, opened
from tests.support.faults.results import progress, write_results
from tests.support.harness import bench, make_spec
from tests.support.wait import wait_until

CLIENTS, SECONDS = 100, 60
MEMBERS, EVENTS, OPENED = 500, 100_000, 5
OPENS_S = 2.0  # most, until the page shows members and events
GROWS_BYTES = 8e6  # what the process may need more while they are there: 32 pages with full buffers
SLOWER = 1.25  # times the time from closing a round to its version


def deaf(port: int) -> socket.socket:
    """A page that asks for the stream and never reads it."""
    client = socket.socket()
    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    client.connect(("127.0.0.1", port))
    client.sendall(b"GET /api/stream HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
    return client


def port_of(address: str) -> int:
    return int(address.rsplit(":", 1)[1].rstrip("/"))


async def is_let_in(http: ClientSession, address: str) -> bool:
    with suppress(ClientError):
        async with http.get(f"{address}api/stream") as response:
            return response.status == 200
    return False


async def test_who_never_reads_makes_room(run_url: str, run_name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(page, "MAX_STREAMS", 4)
    monkeypatch.setattr(page, "REFRESH_S", 0.002)
    monkeypatch.setattr(page, "WRITE_S", 0.2)
    async with (
        bench(run_url, make_spec(run_name)) as run,
        serve_page(run.synchronizer, PageOptions()) as address,
        ClientSession() as http,
    ):
        run.add("only", Pace(step_s=0.005))
        await run.reach(1)
        clients = [deaf(port_of(address)) for _ in range(8)]
        try:
            await wait_until(lambda: is_let_in(http, address), "somebody who reads gets a place")
            await run.reach(max(run.versions()) + 3)
        finally:
            for client in clients:
                client.close()


# --- the long form ------------------------------------------------------------------------------------------


async def merging(http: ClientSession, address: str) -> tuple[float, float]:
    """Seconds from closing rounds to their versions, and how many there were."""
    async with http.get(f"{address}metrics") as response:
        families = text_string_to_metric_families(await response.text())
    found = {sample.name: sample.value for family in families for sample in family.samples}
    return found["anabranch_round_merge_seconds_sum"], found["anabranch_round_merge_seconds_count"]


def resident_bytes(pid: int) -> int:
    pages = Path(f"/proc/{pid}/statm").read_text().split()[1]
    return int(pages) * os.sysconf("SC_PAGE_SIZE")


async def watched(run: Led, seconds: float) -> dict[str, float]:
    """Memory and time per merge meanwhile."""
    spent, count = await merging(run.http, run.address)
    memory, until = [], time.monotonic() + seconds
    while time.monotonic() < until:
        await asyncio.sleep(1.0)
        memory.append(resident_bytes(run.pid))
    later, more = await merging(run.http, run.address)
    return {"memory_bytes": statistics.median(memory), "merge_s": (later - spent) / max(1.0, more - count)}


async def come_again(clients: list[socket.socket], port: int) -> None:
    """Whoever was let go tries again, and now and then somebody gives up his place for another one."""
    for second in itertools.count():
        for at, client in enumerate(clients):
            if at % 20 == second % 20 or client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                client.close()
                clients[at] = deaf(port)
        await asyncio.sleep(1.0)


async def fill_event_log(url: RunUrl, events: int) -> None:
    """A run that has been going on for long."""
    redis, keys = connect(url, name="test"), Keys(url.run)
    for start in range(0, events, 1000):
        pipeline = redis.pipeline(transaction=False)
        for number in range(start + 1, start + 1001):
            event = {"id": number, "time": 1.7e9 + number, "kind": "merged", "reason": "all arrived: 2 of 2"}
            pipeline.xadd(keys.event_log, {"e": pack(event)})
        await pipeline.execute()
    await redis.aclose()


OPENED_AT = """
const look = () => {
  const there = document.querySelectorAll("#members tr").length > 40 && document.querySelector("#events li");
  if (there) window.openedAt = performance.now();
  else requestAnimationFrame(look);
};
look();
"""


async def opening_s(browser: Browser, address: str) -> float:
    """Until members and events are drawn, by the browser's own clock: this process has many members to play."""
    async with opened(browser, "about:blank") as shown:
        await shown.page.add_init_script(OPENED_AT)
        await shown.page.goto(address)
        await wait_until(lambda: shown.ask("window.openedAt"), "it shows members and events")
        return float(await shown.ask("window.openedAt")) / 1000


@dataclass
class Led:
    """A run in a process of its own, with its page; the members are played here."""

    pid: int
    address: str
    http: ClientSession


@asynccontextmanager
async def led(url: RunUrl, folder: Path, size: int, paces: list[Pace]) -> AsyncIterator[Led]:
    """`size`: parameters of each of eight fragments."""
    port = reserved_port()
    settings = [
        'task.name="synthetic"',
        f"task.options={{tensors=8,size={size}}}",
        "rounds.fragments=8",
        "rounds.inner_steps=32",
        "limits.tape_length=200000",
        "workers.heartbeat_s=5",
    ]
    overrides = [word for setting in settings for word in ("--set", setting)]
    command = ["synchronizer", str(url), "--page-port", str(port), "--dir", str(folder), *overrides]
    async with AsyncExitStack() as stack:
        log = stack.enter_context((folder / "log").open("wb"))
        child = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "anabranch", *command, stdout=log, stderr=log
        )
        stack.push_async_callback(child.wait)
        stack.callback(child.kill)
        http = await stack.enter_async_context(ClientSession())
        group = await stack.enter_async_context(asyncio.TaskGroup())
        crew = [SyntheticWorker(url, f"w{number:03}", pace) for number, pace in enumerate(paces)]
        tasks = [group.create_task(worker.run(), name=worker.client.identity.name) for worker in crew]

        async def all_there() -> bool:
            live = (await status(url)).get("live", 0)
            progress(f"{live} of {len(paces)} members")
            return bool(live == len(paces))

        await wait_until(all_there, "all members are there", 300, poll_s=3)
        try:
            yield Led(child.pid, f"http://127.0.0.1:{port}/", http)
        finally:
            for task in tasks:
                task.cancel()


@pytest.mark.soak
@pytest.mark.timeout(600)
async def test_the_page_of_a_large_old_run_opens_at_once(
    server_factory: ServerFactory, run_name: str, tmp_path: Path, seed: int
) -> None:
    url = RunUrl.parse(f"{server_factory().url}?run={run_name}")
    await fill_event_log(url, EVENTS)
    paces = [Pace(step_s=0.2 if number < 8 else 1e6) for number in range(MEMBERS)]
    async with led(url, tmp_path, 65_536, paces) as run, launched() as browser:
        opens = sorted([await opening_s(browser, run.address) for _ in range(OPENED)])
    write_results("page", seed, {"members": MEMBERS, "events": EVENTS, "opens_s": opens})
    assert statistics.median(opens) < OPENS_S


@pytest.mark.soak
@pytest.mark.timeout(600)
async def test_a_hundred_pages_that_never_read(
    server_factory: ServerFactory, run_name: str, tmp_path: Path, seed: int
) -> None:
    url = RunUrl.parse(f"{server_factory().url}?run={run_name}")
    async with led(url, tmp_path, 1_048_576, [Pace(step_s=0.2)] * 4) as run:
        await watched(run, SECONDS / 4)  # until everything has its place
        before = await watched(run, SECONDS)
        clients = [deaf(port_of(run.address)) for _ in range(CLIENTS)]
        siege = asyncio.create_task(come_again(clients, port_of(run.address)), name="siege")
        try:
            during = await watched(run, SECONDS)
        finally:
            await end_tasks(siege)
        asked_at = time.monotonic()
        await wait_until(lambda: is_let_in(run.http, run.address), "a place comes free")
        free_after_s = time.monotonic() - asked_at
        for client in clients:
            client.close()
    found = {"clients": CLIENTS, "seconds": SECONDS, "before": before, "during": during, "free_after_s": free_after_s}
    progress(json.dumps(found))
    write_results("watchers", seed, found)
    assert during["memory_bytes"] - before["memory_bytes"] < GROWS_BYTES
    assert during["merge_s"] < SLOWER * before["merge_s"]
