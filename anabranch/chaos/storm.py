"""One chaos run: server, synchronizer and worker processes, and the injection of faults into them."""

from __future__ import annotations

import asyncio
import os
import signal
import statistics
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from anabranch.admin.operate import status
from anabranch.chaos.faults import OF_LINKS, Fault, Kind
from anabranch.chaos.relay import Relay
from anabranch.commands.children import Child, end, start
from anabranch.errors import AnabranchError
from anabranch.queue.client.url import URL_VARIABLE, RunUrl
from anabranch.queue.server.embedded import EmbeddedServer, ServerOptions

STEP_S = 0.1  # step time of the fastest workers
SPEEDS = (1.0, 0.5, 0.25)
SETTINGS = ("task.name=synthetic", "checkpoint.every_s=60")
BACK_S = 1.0  # until a supervisor, such as systemd, starts a process again that was killed
LOOK_S = 0.5
JOIN_S = 90.0  # timeout for all workers to join on a busy machine
REACH_S = 60.0  # for the last ones to be merged again after the end of the storm


@dataclass(frozen=True)
class StormOptions:
    """The options of a chaos test. `faults_per_hour` is in real time, over the whole fleet."""

    directory: Path
    workers: int = 8
    minutes: float = 3.0
    faults_per_hour: float = 125.0
    faults: tuple[Kind, ...] = ("kill", "stop")
    seed: int = 0


@dataclass
class Death:
    """A worker that a chaos test has killed. Its successor joined at `there_at` and was first merged at `back_at`."""

    worker: int
    at: float
    incarnation: int
    there_at: float | None = None
    back_at: float | None = None


@dataclass
class StatusSample:
    """The run's status at one moment."""

    at: float
    tokens: int
    rounds: int
    live: int
    participating: int
    loss: float | None  # mean over workers; None if any is not finite


@dataclass
class Storm:
    """One chaos test, which runs a fleet of processes and injects faults from its first merge on."""

    options: StormOptions
    faults: Sequence[Fault]
    log_line: Callable[[str], None]
    children: dict[str, Child] = field(default_factory=dict)
    deaths: list[Death] = field(default_factory=list)
    samples: list[StatusSample] = field(default_factory=list)
    shown: dict[str, Any] = field(default_factory=dict)
    lines: dict[int, tuple[Relay, int]] = field(default_factory=dict)  # by worker, with the port to connect to
    url: RunUrl = field(default_factory=lambda: RunUrl.parse("redis://127.0.0.1/0"))
    began: float = 0.0
    _restarting: asyncio.Lock = field(default_factory=asyncio.Lock, init=False)

    @property
    def now(self) -> float:
        return time.monotonic() - self.began

    @property
    def directory(self) -> Path:
        return self.options.directory

    async def run(self) -> None:
        """Run until the time is up and all killed workers contribute again."""
        self.directory.mkdir(parents=True, exist_ok=True)
        async with EmbeddedServer(ServerOptions(self.directory / "data")) as server, AsyncExitStack() as stack:
            self.url = RunUrl.parse(f"{server.url}?run=chaos")
            for number in {fault.worker for fault in self.faults if fault.kind in OF_LINKS}:
                link = Relay("127.0.0.1", server.port)
                self.lines[number] = link, await link.open(stack)
            try:
                self._start_synchronizer()
                for number in range(self.options.workers):
                    self._start_worker(number)
                await self._everybody_takes_part()
                self.began = time.monotonic()
                await self._inject_faults(server)
                await self._recover()
            finally:
                await asyncio.to_thread(end, list(self.children.values()))

    # --- processes ----------------------------------------------------------------------------------------

    def _start(self, name: str, arguments: Sequence[str], url: RunUrl) -> None:
        before = self.children.get(name)
        if before is not None:
            end([before])  # it is dead; its watchdog may not be yet
        log = self.directory / f"{name}.log"
        self.children[name] = start(name, arguments, log, {URL_VARIABLE: str(url)})

    def _start_synchronizer(self) -> None:
        chosen = [word for setting in SETTINGS for word in ("--set", setting)]
        self._start(
            "synchronizer",
            ["anabranch", "synchronizer", "--dir", str(self.directory / "run"), "--no-page", *chosen],
            self.url,
        )

    def _start_worker(self, number: int) -> None:
        if number in self.lines:
            url = self.url.beside(str(self.lines[number][1]))
        else:
            url = self.url
        self._start(_name(number), ["anabranch.chaos.member", _name(number), str(step_s(number))], url)

    def _signal(self, name: str, what: signal.Signals) -> None:
        pid = self.children[name].pid
        if pid is not None:
            with suppress(ProcessLookupError):
                os.kill(pid, what)

    # --- fault injection ----------------------------------------------------------------------------------

    async def _everybody_takes_part(self) -> None:
        """Wait until all workers contribute, because an earlier fault would disturb nothing."""
        began = time.monotonic()
        reported = -1
        while True:
            shown = await self._look() or {}
            merged = len({m["name"] for m in shown.get("members", []) if m["applied"] > 0})
            if merged != reported:
                self.log_line(f"{merged} of {self.options.workers} workers are contributing")
                reported = merged
            if merged == self.options.workers:
                return
            if time.monotonic() - began > JOIN_S:
                raise AnabranchError(f"only {merged} workers contributed within {JOIN_S:.0f} s; see {self.directory}")
            await asyncio.sleep(LOOK_S)

    async def _inject_faults(self, server: EmbeddedServer) -> None:
        seconds = 60 * self.options.minutes
        left = list(self.faults)
        async with asyncio.TaskGroup() as tasks:
            while self.now < seconds:
                while left and left[0].at_s <= self.now:
                    tasks.create_task(self._strike(left.pop(0), server), name="fault")
                await self._sample()
                await asyncio.sleep(LOOK_S)

    async def _strike(self, fault: Fault, server: EmbeddedServer) -> None:
        name = _name(fault.worker) if fault.worker >= 0 else "synchronizer"
        self.log_line(f"{fault.kind}: {name if fault.kind != 'restart-server' else 'server'}")
        match fault.kind:
            case "kill":
                self.deaths.append(Death(fault.worker, self.now, self._incarnation(fault.worker)))
                self._signal(name, signal.SIGKILL)
                await asyncio.sleep(BACK_S)
                self._start_worker(fault.worker)
            case "kill-synchronizer":
                self._signal(name, signal.SIGKILL)
                await asyncio.sleep(BACK_S)
                self._start_synchronizer()
            case "stop" | "stall-synchronizer":
                self._signal(name, signal.SIGSTOP)
                await asyncio.sleep(fault.lasts_s)
                self._signal(name, signal.SIGCONT)
            case "partition":
                link, _ = self.lines[fault.worker]
                link.cut()
                await asyncio.sleep(fault.lasts_s)
                link.mend()
            case "slow":
                link, _ = self.lines[fault.worker]
                link.slow = True
                await asyncio.sleep(fault.lasts_s)
                link.slow = False
            case "nan":
                self._signal(name, signal.SIGUSR1)
            case "restart-server":
                async with self._restarting:  # two of them may strike at once
                    await asyncio.to_thread(server.stop)
                    await asyncio.to_thread(server.start)

    async def _recover(self) -> None:
        """Wait until the killed workers have recovered unaided."""
        deadline = time.monotonic() + REACH_S
        while any(death.back_at is None for death in self.deaths) and time.monotonic() < deadline:
            await self._sample(keep=False)
            await asyncio.sleep(LOOK_S)

    def made(self, what: str) -> int:
        """Rounds or tokens from the first sample to the last."""
        first, last = (getattr(self.samples[place], what) for place in (0, -1))
        return int(last - first)

    # --- sampling -----------------------------------------------------------------------------------------

    async def _look(self) -> dict[str, Any] | None:
        """Return the run's status, or None during an outage."""
        with suppress(AnabranchError, OSError, TimeoutError):
            return await status(self.url)
        return None

    async def _sample(self, *, keep: bool = True) -> None:
        shown = await self._look()
        if shown is None:
            return
        self.shown = shown
        for death in self.deaths:
            for member in shown["members"]:
                if member["name"] == _name(death.worker) and member["incarnation"] > death.incarnation:
                    death.there_at = death.there_at or self.now
                    if member["applied"] > 0:
                        death.back_at = death.back_at or self.now
        if keep:
            rounds = shown["rounds"]["all arrived"] + shown["rounds"]["grace expired"]
            self.samples.append(
                StatusSample(self.now, shown["tokens"], rounds, shown["live"], shown["participating"], _loss(shown))
            )

    def _incarnation(self, worker: int) -> int:
        incarnations = [m["incarnation"] for m in self.shown.get("members", []) if m["name"] == _name(worker)]
        return max(incarnations, default=0)


def _name(number: int) -> str:
    return f"w{number}"


def step_s(number: int) -> float:
    """1, ½, ¼ and then again."""
    return STEP_S / SPEEDS[number % len(SPEEDS)]


def _loss(shown: dict[str, Any]) -> float | None:
    losses = [member["loss"] for member in shown["members"] if member["steps"] > 0]
    if not losses or None in losses:
        return None
    return statistics.fmean(losses)
