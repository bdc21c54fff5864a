"""Runs a real worker and a real inference server on one core (tier 2 of `policies.py`).

The server and synchronizer share that core. An open-loop client on the other core replays a trace.
"""

from __future__ import annotations

import asyncio
import math
import os
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp

from anabranch._util.loops import run_async
from anabranch.admin import operate
from anabranch.queue.client.url import RunUrl
from anabranch.simulate.inference_server import InferenceRequest
from benchmarks.common.live import PATIENCE_S, Live, end, run_with, start, until
from benchmarks.common.ports import reserved_port

SERVED, OTHERS = 0, 1  # cores
DUTY = 0.1  # of the worker, which also yields: beside one that always trains, synchronizing would hardly be noticed
EVERY_S = 20.0  # a synchronization
LASTS_S = 5.0  # A synchronization takes less time than this.
SETTLE_S = 3.0  # after a change of policy
NEVER_S = 1e9
LAST_S = 60.0  # for answers after the last request
SCALES = {"code": (0.015, 0.04), "conv": (0.05, 0.05)}  # of the trace's prompts and answers: what a core can do
WIDTH = 896  # of the model: 58 million parameters, so that synchronizing is felt
RUN: dict[str, Any] = {
    "task.options.layers": 6,
    "task.options.batch": 1,
    "rounds.fragments": 4,
    "task.options.context": 8,  # short steps: a long one delays requests as a synchronization does
    "merge.matrix": "average",
    "merge.embedding": "average",
    "serving.every_s": EVERY_S,
}


@dataclass(frozen=True)
class Seen:
    """Of one policy over one block."""

    first_s: list[float]  # of each request, in the trace's order: until its first token
    windows: list[tuple[float, float]]  # in which the worker synchronized; seconds from the block's start
    seconds: float
    tokens: int  # trained on
    synchronizations: float  # of all fragments
    bytes_moved: int  # by them, in both directions


def _on(core: int, process: subprocess.Popen[bytes]) -> None:
    until(lambda: _descendants(process.pid), "it runs")
    _pin(core, process.pid)


def _pin(core: int, process: int) -> None:
    """Everything that it is and starts from now on stays on this core."""
    for pid in [process, *_descendants(process)]:
        for thread in Path(f"/proc/{pid}/task").iterdir():
            os.sched_setaffinity(int(thread.name), {core})


def _descendants(pid: int) -> list[int]:
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return [number for child in map(int, children) for number in (child, *_descendants(child))]


class Beside:
    """A run, a worker of it, and an inference server on the worker's core."""

    def __init__(self, trace: str, width: int = WIDTH) -> None:
        self.objective_s = 1.0
        self._width = width
        self._trace = trace
        self._address = f"http://127.0.0.1:{reserved_port()}"
        self._live: Live | None = None

    @contextmanager
    def served(self) -> Iterator[None]:
        """The inference server alone."""
        everywhere = os.sched_getaffinity(0)
        os.sched_setaffinity(0, {OTHERS})
        sidecar = start(["benchmarks.serving.sidecar", "--port", self._address.rpartition(":")[2]])
        try:
            until(lambda: run_async(self._answers()), "the inference server answers", by=[sidecar])
            _on(SERVED, sidecar)
            yield
        finally:
            end([sidecar])
            os.sched_setaffinity(0, everywhere)

    @contextmanager
    def trained(self) -> Iterator[None]:
        """And a worker beside it."""
        with run_with(RUN | {"task.options.width": self._width}) as live:
            self._live = live
            arguments = ["--serving", f"{self._address}/metrics", "--slo-s", f"{self.objective_s}", "--drain-s", "2"]
            arguments += ["--duty", f"{DUTY}", "--yield"]
            _pin(SERVED, live.pid)
            worker = start(["anabranch", "worker", live.url, "--name", "box", *arguments])
            try:
                _on(SERVED, worker)
                until(lambda: (self._look()[1] or {}).get("serving"), "the worker trains", PATIENCE_S, [worker])
                yield
            finally:
                end([worker])
                self._live = None

    async def _answers(self) -> bool:
        try:
            async with aiohttp.ClientSession() as http, http.get(f"{self._address}/metrics") as answer:
                return answer.status == 200
        except aiohttp.ClientError:
            return False

    def _look(self) -> tuple[dict[str, Any], dict[str, Any] | None]:
        """The run, and its worker: the newest, since who was taken for gone is listed for a while."""
        assert self._live is not None
        shown = run_async(operate.status(RunUrl.parse(self._live.url)))
        boxes = [member for member in shown.get("members", ()) if member["name"] == "box"]
        return shown, max(boxes, key=lambda member: member["incarnation"], default=None)

    def set(self, **settings: object) -> None:
        """Settings of `serving`."""
        assert self._live is not None
        url = RunUrl.parse(self._live.url)
        for key, value in settings.items():
            run_async(operate.obeyed(url, "set", lambda line: None, key=f"serving.{key}", value=value))

    def rest(self) -> None:
        """No synchronization until the next policy: not even one that is saved up, or has begun."""
        self.set(every_s=NEVER_S, schedule=[NEVER_S], schedule_period_s=2 * NEVER_S)
        self.set(policy="schedule")

        def deferred() -> bool:
            box = self._look()[1]
            return box is not None and box["serving"]["says"].startswith("deferred")

        until(deferred, "the worker is deferred")

    @property
    def watched_s(self) -> float:
        """What a schedule's times count from."""
        box = self._look()[1]
        assert box is not None
        return float(box["serving"]["watched_s"])

    def play(self, requests: Sequence[InferenceRequest], seconds: float) -> Seen:
        """All requests of a block, which lasts `seconds`."""
        began = time.monotonic()
        if self._live is None:
            return Seen(run_async(self._send(requests, seconds)), [], time.monotonic() - began, 0, 0.0, 0)
        (run, box), clock = self._look(), time.time()
        first_s = run_async(self._send(requests, seconds))
        took_s, (run_after, box_after) = time.monotonic() - began, self._look()
        assert box is not None
        assert box_after is not None
        if box_after["incarnation"] != box["incarnation"]:  # which costs requests more than any policy does
            raise RuntimeError("the worker was taken for gone and joined again: nothing else may run on this machine")
        merged = sum(run_after["rounds"][how] - run["rounds"][how] for how in ("all arrived", "grace expired"))
        return Seen(
            first_s,
            self._windows(clock, clock + took_s),
            took_s,
            box_after["processed"] - box["processed"],
            merged / RUN["rounds.fragments"],
            2 * (box_after["bytes_sent"] - box["bytes_sent"]),
        )

    def _windows(self, since: float, until: float) -> list[tuple[float, float]]:
        """Between being recalled and being deferred again, as logged; all the time if nobody is deferred."""
        assert self._live is not None
        events = sorted(
            (e["time"], e["kind"]) for kind in ("recalled", "deferred") for e in self._live.event_log(kind)
        )
        found, began = [], since if not events or events[-1][1] == "recalled" else math.inf
        for at, kind in events:
            if kind == "recalled":
                began = at
            else:
                found.append((began, at))
                began = math.inf
        return [(a - since, b - since) for a, b in [*found, (began, math.inf)] if b > since and a < until]

    async def _send(self, requests: Sequence[InferenceRequest], seconds: float) -> list[float]:
        prompts, outputs = SCALES[self._trace]
        start_at = time.monotonic() + 0.1
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http:

            async def one(request: InferenceRequest) -> float:
                at = start_at + request.at
                await asyncio.sleep(at - time.monotonic())
                prompt, output = (max(1, int(part)) for part in (request.prompt * prompts, request.output * outputs))
                said = {"at": at, "prompt": prompt, "output": output}
                async with http.post(f"{self._address}/generate", json=said) as answer:
                    return float((await answer.json())["first_s"])

            async with asyncio.timeout(seconds + LAST_S):
                answers = await asyncio.gather(*map(one, requests))
            await asyncio.sleep(start_at + seconds - time.monotonic())
            return answers
