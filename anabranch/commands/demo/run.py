"""`anabranch demo`: workers of unequal speed and an evaluator train one model on this machine.

This process owns the server, synchronizer and status page. Each child runs under a watchdog, so none outlives it.
"""

from __future__ import annotations

import asyncio
import json
import logging
import math
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from aiohttp import ClientError, ClientSession, ClientTimeout

from anabranch._util.loops import end_tasks
from anabranch.admin.operate import command
from anabranch.commands.children import Child, end, start
from anabranch.commands.demo.adapter import ASKED, adapter_task, question, write_questions
from anabranch.commands.demo.display import DemoState
from anabranch.errors import AnabranchError
from anabranch.host.services.safekeeping import check_final_checkpoint
from anabranch.host.up import Up, bring_up
from anabranch.orchestrator.core.status.view import LEDGER
from anabranch.orchestrator.options import MEMORY, LeadOptions, PageOptions
from anabranch.orchestrator.web.answers import current_status
from anabranch.queue.client.url import URL_VARIABLE
from anabranch.spec import RunSpec, parse_spec

log = logging.getLogger("anabranch.run")

RUN = "demo"
EVALUATOR = "evaluator"
# With --adapter, the run directory has these two files.
QUESTIONS = "questions.jsonl"
ANSWERS = "answers.jsonl"
_NAMES = ("full", "half", "quarter", "eighth")
_TICK_S = 0.25
_START_S = 90.0  # to import torch and measure version 0 on a loaded machine
_SETTLE_S = 20.0  # for open rounds
_ADAPTER_FACTOR = 4.0  # timeout multiplier for a model with over 100M parameters
_PAGE_CHECK_S = 5.0


@dataclass(frozen=True)
class DemoOptions:
    """The options of `anabranch demo`. `text` is a folder to train on instead of the standard library's sources."""

    directory: Path
    minutes: float = 2.0
    workers: int = 3
    port: int = 0
    text: Path | None = None
    model: str | None = None  # base model for LoRA: a folder or a hub name


Show = Callable[[DemoState], None]


def demo_spec(options: DemoOptions) -> RunSpec:
    """Build the demo's settings, with the default outer optimizer (see docs/design/algorithm.md)."""
    task: dict[str, Any] = {"name": "gpt", "options": {}}
    if options.model is not None:
        task = adapter_task(options.model, options.directory.absolute() / QUESTIONS)
    if options.text is not None:
        task["options"]["data"] = str(options.text.absolute())
    return parse_spec({"name": RUN, "checkpoint": {"every_s": 3600.0}, "task": task})


def duty_of(index: int) -> float:
    """1, ½, ¼ and then again: workers of clearly different speed."""
    return 0.5 ** (index % 3)


def worker_name(index: int) -> str:
    name = _NAMES[index % 3]
    if index < 3:
        return name
    return f"{name}-{index // 3 + 1}"


class Demo:
    """Runs `anabranch demo`, in which several local workers train one model. `run` returns the summary."""

    def __init__(self, options: DemoOptions, show: Show, ending: asyncio.Event) -> None:
        self._options = options
        self._show = show
        self._ending = ending
        self._children: list[Child] = []
        self._stopping = False  # once set, children are expected to exit
        self._page_answers = 0
        self._page_failures = 0
        self._patience = 1.0 if options.model is None else _ADAPTER_FACTOR
        self.state = DemoState(total_s=options.minutes * 60)

    async def run(self) -> dict[str, Any]:
        """Start, train, stop, sum up. Every process is gone when this returns, also on an error."""
        options = LeadOptions(PageOptions(port=self._options.port), payloads=MEMORY)
        async with bring_up(self._options.directory, demo_spec(self._options), RUN, options) as up:
            if self._options.model is not None:
                write_questions(self._options.directory / QUESTIONS)
            self.state.page = up.page
            try:
                watcher = asyncio.create_task(self._watch_page(up.page), name="demo: watch page")
                try:
                    seconds = await self._train(up)
                    await self._finish(up)
                finally:
                    await end_tasks(watcher)
            finally:
                await asyncio.to_thread(end, self._children)
            return self._summary(up, seconds)

    async def _train(self, up: Up) -> float:
        """Measure version 0 before anything is merged, then train for the time asked. Returns the seconds."""
        await command(up.url, "pause", value="measuring version 0", by="demo", begun=False)
        self._start_children(up)
        self.state.phase = "measuring version 0"
        await self._until(up, lambda p: bool(p.get("heldout")), _START_S, "no held-out loss of version 0")
        await command(up.url, "resume", by="demo")
        self.state.phase = "training"
        started = time.monotonic()
        while not self._ending.is_set() and self.state.elapsed_s < self.state.total_s:
            await self._tick(up)
            self.state.elapsed_s = time.monotonic() - started
        return time.monotonic() - started

    async def _finish(self, up: Up) -> None:
        """Let workers leave with their last work, measure the final model, stop."""
        if not self._ending.is_set():
            self.state.phase = "merging the last work"
            self._stopping = True
            for index in range(self._options.workers):
                await command(up.url, "drain", key=worker_name(index), by="demo")
            with suppress(AnabranchError):
                await self._until(
                    up, lambda p: p["live"] == 0 and not p["open"], _SETTLE_S, "the workers did not leave"
                )
        self.state.phase = "measuring the final model"
        await command(up.url, "pause", value="measuring the final model", by="demo")
        if not self._ending.is_set():
            # The evaluator may have to finish one measurement before it begins the last.
            within_s = _SETTLE_S if EVALUATOR in self.state.ended else 2 * _START_S
            try:
                await self._until(up, _settled, within_s, "the final model was not measured")
            except AnabranchError as error:
                log.warning("the summary shows the held-out loss of an earlier version: %s", error)
        self.state.phase = "stopping"
        self._stopping = True
        await command(up.url, "stop", by="demo")
        async with asyncio.timeout(_SETTLE_S):
            await up.synchronizer.stopped.wait()
        check_final_checkpoint(up.synchronizer)
        await asyncio.to_thread(self._wait_children)
        with suppress(AnabranchError):
            await self._until(up, lambda p: p["live"] == 0, 5.0, "a member did not leave", needs_children=False)

    async def _until(
        self,
        up: Up,
        done: Callable[[dict[str, Any]], bool],
        timeout_s: float,
        otherwise: str,
        *,
        needs_children: bool = True,
    ) -> None:
        """Follow the run until `done` accepts its status. `otherwise` begins the error after the timeout."""
        timeout_s *= self._patience
        deadline = time.monotonic() + timeout_s
        while not done(await self._tick(up)):
            if needs_children and self._ending.is_set():
                return
            if time.monotonic() > deadline:
                raise AnabranchError(f"{otherwise} within {timeout_s:.0f} s; see the logs in {self._logs}")

    async def _tick(self, up: Up) -> dict[str, Any]:
        await asyncio.sleep(_TICK_S)
        if up.task.done():
            up.task.result()
            raise AnabranchError("the synchronizer exited unexpectedly")
        self._look_after_children()
        self.state.status = current_status(up.synchronizer)
        self._show(self.state)
        return self.state.status

    def _look_after_children(self) -> None:
        """Report children that exited early, and fail if no worker is left."""
        for child in self._children:
            status = child.process.poll()
            if status is not None and child.name not in self.state.ended and not self._stopping:
                self.state.ended[child.name] = status
                self._show(self.state)
        at_work = [child for child in self._children if child.name not in self.state.ended]
        if self._children and all(child.name == EVALUATOR for child in at_work):
            name, status = next(iter(self.state.ended.items()))
            child = next(child for child in self._children if child.name == name)
            ended = describe_ended(self.state.ended)
            raise AnabranchError(f"no worker is left: {ended}; the log of {name} ends with\n{_tail(child.log)}")

    async def _watch_page(self, address: str) -> None:
        """The page has to answer while the run goes on."""
        async with ClientSession(timeout=ClientTimeout(total=5.0)) as session:
            while True:
                try:
                    async with session.get(address) as response:
                        if response.status == 200:
                            self._page_answers += 1
                        else:
                            self._page_failures += 1
                except ClientError, TimeoutError:
                    self._page_failures += 1
                await asyncio.sleep(_PAGE_CHECK_S)

    # --- processes ----------------------------------------------------------------------------------------

    @property
    def _logs(self) -> Path:
        return self._options.directory / "logs"

    def _start_children(self, up: Up) -> None:
        self._logs.mkdir(mode=0o700, exist_ok=True)
        asks = [
            "--prompt",
            question(ASKED),
            "--samples",
            str(self._options.directory / ANSWERS),
            "--every-s",
            "20",
            "--temperature",
            "0",
        ]
        self._start_child(up, EVALUATOR, ["evaluator", "--name", EVALUATOR, *(asks if self._options.model else [])])
        for index in range(self._options.workers):
            name = worker_name(index)
            duty = duty_of(index)
            self._start_child(
                up, name, ["worker", "--name", name, "--duty", str(duty), "--label", f"duty cycle {duty:g}"]
            )

    def _start_child(self, up: Up, name: str, arguments: list[str]) -> None:
        url = {URL_VARIABLE: str(up.url)}  # not on a command line
        self._children.append(start(name, ["anabranch", *arguments], self._logs / f"{name}.log", url))

    def _wait_children(self) -> None:
        """Wait for the members to exit after the run has stopped."""
        deadline = time.monotonic() + 10.0
        for child in self._children:
            child.wait(max(0.1, deadline - time.monotonic()))

    # --- summary ------------------------------------------------------------------------------------------

    def _summary(self, up: Up, seconds: float) -> dict[str, Any]:
        shown = current_status(up.synchronizer)
        heldout = shown.get("heldout") or [[0, None]]
        same = {name: shown.get(name) for name in ("tokens", "parameters", "goodput", "bytes_sent", "checkpoint")}
        rounds = shown.get("rounds", {})
        refused = shown.get("refused", {})
        return {
            **same,
            "heldout_loss_start": heldout[0][1],
            "heldout_loss_end": heldout[-1][1],
            "seconds": round(seconds, 1),
            "rounds": rounds,
            "refused": refused,
            "page": {"address": up.page, "answers": self._page_answers, "failures": self._page_failures},
            "ended": self.state.ended,
            "answers": self._answers(),
            "ledger_mismatches": refused.get("ledger mismatches", 0),
            "workers": [whole_tokens(row) for row in shown.get("ledger", [])],
        }

    def _answers(self) -> dict[str, str] | None:
        """Return the model's answers before and after training, or None without --adapter."""
        try:
            samples = [
                json.loads(line) for line in (self._options.directory / ANSWERS).read_text("utf-8").splitlines()
            ]
            before, after = (samples[place]["text"].strip() for place in (0, -1))
        except OSError, ValueError, LookupError:  # it was ended early, or its disk is full
            return None
        return {"question": question(ASKED), "before": before, "after": after}


def describe_ended(ended: dict[str, int]) -> str:
    return ", ".join(f"{name} ended with status {status}" for name, status in ended.items())


def whole_tokens(row: dict[str, Any]) -> dict[str, Any]:
    """A parameter-weighted ledger row in whole tokens that still add up: largest remainders are rounded up."""
    parts = LEDGER[1:]
    floors = {column: math.floor(row[column] + 1e-6) for column in parts}
    short = round(sum(row[column] for column in parts)) - sum(floors.values())
    by_remainder = sorted(parts, key=lambda column: floors[column] - row[column])
    for column in by_remainder[: max(0, short)]:
        floors[column] += 1
    figures = {"processed": round(row["processed"]), **floors}
    return {"name": row["name"], **{f"tokens_{column}": figures[column] for column in LEDGER}}


def _settled(shown: dict[str, Any]) -> bool:
    """No round is open and the evaluator has measured the newest versions."""
    heldout = shown.get("heldout") or []
    return not shown["open"] and bool(heldout) and heldout[-1][0] == shown["tokens"]


def _tail(path: Path, lines: int = 12) -> str:
    return "\n".join(path.read_text(encoding="utf-8", errors="replace").splitlines()[-lines:])
