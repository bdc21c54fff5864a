"""Runs the script on one machine or GPU, and starts it again when that machine or its connection fails."""

from __future__ import annotations

import asyncio
import re
import shlex
import signal
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Literal

from anabranch.errors import ConnectionLost, MachineFailed, ServerError
from anabranch.launch.hook import marks
from anabranch.launch.ssh.host.hosting import Hosting
from anabranch.launch.ssh.machines.machine import DISK_FULL
from anabranch.launch.ssh.machines.machine_setup import Launch, MachineSetup
from anabranch.launch.ssh.machines.remote_process import HEALTHY_S, RESTARTS, SETTLE_S, Exit, RemoteProcess, Start
from anabranch.launch.ssh.workers.worker_folder import WorkerFolder
from anabranch.queue.client.url import URL_VARIABLE, RunUrl

LEAVE_S = 30.0  # for a stopped worker to send its work
KEY_VARIABLE = "ANABRANCH_KEY"

_FROM_OUTSIDE = (signal.SIGKILL, signal.SIGTERM, signal.SIGHUP)
_FIRST_RANK_PORT = 29500  # torchrun's default
_LEFT = 75  # An operator has drained the worker or stopped the run.

#: A worker has `failed` if its script has, and is `lost` if its machine cannot be used. An `unfinished` one has
#: exited with 0, but without its last job's result. A `helper` has finished, but another worker of its machine was
#: the one to write files. A `cramped` one needs more than its one GPU, and an `unused` one was never started.
State = Literal[
    "preparing", "running", "finished", "helper", "unfinished", "failed", "cramped", "lost", "stopped", "unused"
]


@dataclass(frozen=True)
class Seat:
    """A worker's share of its machine."""

    name: str
    gpus: str | None = None  # its CUDA_VISIBLE_DEVICES, unless that stays as it is
    before: list[str] = field(default_factory=list)  # the machine's workers that come first
    is_tentative: bool = False  # The launcher has given it one GPU, although the script may need them all.


class RemoteWorker:
    def __init__(
        self,
        launch: Launch,
        site: MachineSetup,
        hosting: Hosting,
        seat: Seat,
        on_line: Callable[[RemoteWorker, str], None],
        may_train: Callable[[MachineSetup], Awaitable[bool]],
    ) -> None:
        """`may_train` is asked before each start, once the machine has its environment."""
        self.site = site
        self.seat = seat
        self.name = seat.name
        self.state: State = "preparing"
        self.status = 0
        self.problem = ""
        self.restarts = 0
        self.has_trained = False  # The script had its last job's result when it ended.
        self.notes: list[str] = []  # the messages about its files that the script has printed
        self.is_tunneled = False
        self.may_run = False  # A script was started, perhaps by another launcher, and its end is not known.
        self.program = RemoteProcess(launch, site, self.name, lambda line: on_line(self, self._localized(line)))
        self._launch = launch
        self._hosting = hosting
        self._may_train = may_train
        self._folder = WorkerFolder(launch, site, self.name)
        self._is_stopped = False

    @property
    def is_active(self) -> bool:
        return self.state in ("preparing", "running")

    @property
    def folder(self) -> str:
        return self._folder.project

    @property
    def has_placeholders(self) -> bool:
        return self._folder.has_placeholders

    def lines(self) -> list[str]:
        """Return the end of the output."""
        return [self._localized(line) for line in self.program.recent]

    def _localized(self, line: str) -> str:
        """A traceback then names the user's own files, and is the same on all machines."""
        line = line.replace(self.folder, str(self._launch.record.root))
        return re.sub(f"{re.escape(self.site.survey.folder)}/installed/[^/]+", "…", line)

    def stop(self) -> None:
        self._is_stopped = True
        self.program.stop()

    async def run(self) -> None:
        """Return when the worker is no longer active."""
        failures = 0
        while self.is_active:
            began = time.monotonic()
            try:
                problem = await self._attempt()
            except ConnectionLost as error:
                problem = str(error)
                await asyncio.sleep(SETTLE_S)
            except MachineFailed as error:
                self.state = "lost"
                self.problem = str(error)
                return
            except ServerError:  # The launcher reports the host's failure.
                self.state = "stopped"
                self.status = _LEFT
                return
            if problem:
                failures = 1 if time.monotonic() - began > HEALTHY_S else failures + 1
                if failures > RESTARTS:
                    self.state = "lost"
                    self.problem = f"{problem}, and it has been started again {RESTARTS} times"
                elif not self.may_run and self.site.machine.is_connected:
                    self._launch.screen.say(f"{self.name}: {problem}; starting it again")

    async def _attempt(self) -> str:
        """Start or follow the script. Returns the problem if that calls for another start."""
        if not self.may_run and (self._is_stopped or self._launch.plan.state == "collecting"):
            self.state = "stopped"
            return ""
        await self.site.ready()
        if self.may_run and self.is_tunneled:  # Its port has ended with the connection.
            self.program.stop()
        if not self.may_run and not await self._may_train(self.site):
            self.state = "unused"
            return ""
        start = None if self.may_run else await self._start()
        if self.site.name not in (plan := self._launch.plan).started:
            plan.started.append(self.site.name)
            self._launch.record.store(plan)
        self.state = "running"
        self.may_run = True
        end = await self.program.run(self.site.place(self.name), start)
        self.state = "preparing"
        self.may_run = False
        self.status = end.status or 0
        self.notes = [self._localized(note) for note in end.notes]
        return self._judge(end)

    def _judge(self, end: Exit) -> str:
        status = end.status
        if status is None:
            return ""
        self.has_trained = marks.TRAINED in end.marks
        if marks.NEEDS_OUTPUTS in end.marks and not self._is_stopped:
            if marks.JOINED in end.marks:  # Its next start must get that job, even with --again.
                self.restarts += 1
            return self._ask_for_outputs()
        if marks.NEEDS_ALL_GPUS in end.marks and not self._is_stopped:
            self.state = "cramped"
        elif status == 0 and not end.was_stopped:  # A script that handles the signal may exit with 0 too.
            self.state = _state_after_success(end)
        elif self._is_stopped or (status == _LEFT and not end.was_stopped):
            self.state = "stopped"
        elif end.is_full:
            self.state = "lost"
            self.problem = DISK_FULL
        elif end.was_stopped or -status in _FROM_OUTSIDE or status - 128 in _FROM_OUTSIDE:
            self.restarts += 1
            if end.was_stopped:
                return "its worker was cut off"
            return f"its worker got {_signal_name(status)}"
        else:
            self.state = "failed"
        return ""

    def _ask_for_outputs(self) -> str:
        self._launch.plan.sends_outputs = True
        self._launch.record.store(self._launch.plan)
        return "its script needs the earlier outputs"

    async def _start(self) -> Start:
        plan = self._launch.plan
        await self._folder.prepare()
        with self.site.activity.doing("waiting", "for the host"):
            url, self.is_tunneled = await self._hosting.route(self.site)
        if self.is_tunneled and plan.is_detached:
            self.site.say("it cannot reach the host directly, so it trains only while a launcher is attached")
        words = [*self._options(url), "--", *map(self._folder.mapped, plan.command)]
        script = (
            f"{self._folder.activation()}\n{self.site.installation.command('anabranch')} launch {shlex.join(words)}"
        )
        return Start(script, self._variables(url), plan.is_detached and not self.is_tunneled, LEAVE_S)

    def _variables(self, url: RunUrl) -> dict[str, str]:
        plan = self._launch.plan
        variables = {"PYTHONUNBUFFERED": "1"}
        if not plan.url:
            variables[KEY_VARIABLE] = plan.key
        if self.seat.before:  # Each worker's torchrun needs a port of its own.
            variables["PET_MASTER_PORT"] = str(_FIRST_RANK_PORT + len(self.seat.before))
        variables |= self._folder.variables()
        variables[URL_VARIABLE] = str(url)
        if self.seat.gpus is not None:
            variables |= {"CUDA_VISIBLE_DEVICES": self.seat.gpus, "CUDA_DEVICE_ORDER": "PCI_BUS_ID"}
        return variables

    def _options(self, url: RunUrl) -> list[str]:
        """Return the options of the worker's own `anabranch launch`."""
        plan = self._launch.plan
        options = ["--own-folder", self._folder.place, "--group", plan.id]
        if not url.invitation:
            options += ["--name", self.name]
        if not plan.url and plan.packages.is_exact and self.site.installation.is_as_asked:
            options.append("--alike")
        if plan.again and not self.restarts:
            options.append("--again")
        if self.seat.is_tentative:
            options.append(f"--own-gpu={self.seat.gpus}")
        if self.has_placeholders:
            options.append("--placeholders")
        options += [f"--writer-before={self.site.place(name)}" for name in self.seat.before]
        return [*options, *plan.options]


def _state_after_success(end: Exit) -> State:
    if marks.JOINED in end.marks and marks.TRAINED not in end.marks:
        return "unfinished"
    if marks.NOT_THE_WRITER in end.marks:
        return "helper"
    return "finished"


def _signal_name(status: int) -> str:
    return signal.Signals(-status if status < 0 else status - 128).name
