"""Runs the script on one machine or GPU, and starts it again when that machine or its connection fails."""

from __future__ import annotations

import asyncio
import re
import shlex
import signal
import time
from collections.abc import Callable
from pathlib import PurePosixPath
from typing import Literal

from anabranch.commands.fleet.hosting import Hosting
from anabranch.commands.fleet.machine import DISK_FULL
from anabranch.commands.fleet.program import HEALTHY_S, RESTARTS, SETTLE_S, Exit, Program, Start
from anabranch.commands.fleet.remote.folder import PROJECT
from anabranch.commands.fleet.site import Launch, Site
from anabranch.errors import ConnectionLost, MachineFailed, ServerError
from anabranch.queue.client.url import URL_VARIABLE

LEAVE_S = 30.0  # for a stopped worker to send its work
KEY_VARIABLE = "ANABRANCH_KEY"

_FROM_OUTSIDE = (signal.SIGKILL, signal.SIGTERM, signal.SIGHUP)
_LEFT = 75  # An operator has drained the worker or stopped the run.

#: A worker has `failed` if its script has, and is `lost` if its machine cannot be used. An `unfinished` one has
#: exited with 0, but without its last job's result.
State = Literal["preparing", "running", "finished", "unfinished", "failed", "lost", "stopped"]


class Worker:
    def __init__(
        self, launch: Launch, site: Site, hosting: Hosting, gpu: str | None, on_line: Callable[[Worker, str], None]
    ) -> None:
        self.site, self.name = site, site.name if gpu is None else f"{site.name}.gpu{site.survey.gpus.index(gpu)}"
        self.state: State = "preparing"
        self.status, self.problem, self.restarts = 0, "", 0
        self.is_tunneled = False
        self.may_run = False  # A script was started, perhaps by another launcher, and its end is not known.
        self.program = Program(launch, site, self.name, lambda line: on_line(self, self._localized(line)))
        self._launch, self._hosting, self._gpu = launch, hosting, gpu
        self._is_stopped = False

    @property
    def is_active(self) -> bool:
        return self.state in ("preparing", "running")

    @property
    def folder(self) -> str:
        return f"{self.site.place(self.name)}/{PROJECT}"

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
                self.state, self.problem = "lost", str(error)
                return
            except ServerError:  # The launcher reports the host's failure.
                self.state, self.status = "stopped", _LEFT
                return
            if problem:
                failures = 1 if time.monotonic() - began > HEALTHY_S else failures + 1
                if failures > RESTARTS:
                    self.state, self.problem = "lost", f"{problem}, and it has been started again {RESTARTS} times"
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
        start = None if self.may_run else await self._start()
        if self.site.name not in (plan := self._launch.plan).started:
            plan.started.append(self.site.name)
            self._launch.record.store(plan)
        self.state, self.may_run = "running", True
        end = await self.program.run(self.site.place(self.name), start)
        self.state, self.may_run, self.status = "preparing", False, end.status or 0
        return self._judge(end)

    def _judge(self, end: Exit) -> str:
        if (status := end.status) is None:
            return ""
        if status == 0 and not end.was_stopped:  # A script that handles the signal may exit with 0 too.
            self.state = "unfinished" if end.has_given_up else "finished"
        elif self._is_stopped or (status == _LEFT and not end.was_stopped):
            self.state = "stopped"
        elif end.is_full:
            self.state, self.problem = "lost", DISK_FULL
        elif end.was_stopped or -status in _FROM_OUTSIDE or status - 128 in _FROM_OUTSIDE:
            self.restarts += 1
            return "its worker was cut off" if end.was_stopped else f"its worker got {_signal_name(status)}"
        else:
            self.state = "failed"
        return ""

    async def _start(self) -> Start:
        launch, plan, site = self._launch, self._launch.plan, self.site
        await site.furnish(self.name)
        url, self.is_tunneled = await self._hosting.route(site)
        if self.is_tunneled and plan.is_detached:
            site.say("it cannot reach the host directly, so it trains only while a launcher is attached")
        variables = {"PYTHONUNBUFFERED": "1"} | ({} if plan.url else {KEY_VARIABLE: plan.key}) | launch.variables()
        variables[URL_VARIABLE] = str(url)
        if self._gpu is not None:
            variables |= {"CUDA_VISIBLE_DEVICES": self._gpu, "CUDA_DEVICE_ORDER": "PCI_BUS_ID"}
        options = ["--own-folder", site.place(self.name), "--group", plan.id]
        options += [] if url.invitation else ["--name", self.name]
        options += ["--alike"] * (not plan.url and plan.packages.is_exact)
        options += [*["--again"] * (plan.again and not self.restarts), *plan.options]
        paths = [str(PurePosixPath(self.folder, path)) for path in plan.packages.paths]
        script = [
            f"cd {PROJECT} || exit 2",
            site.installation.activation(),
            *[f"export PYTHONPATH={shlex.quote(':'.join(paths))}${{PYTHONPATH:+:$PYTHONPATH}}"] * bool(paths),
            f"{site.installation.command('anabranch')} launch {shlex.join([*options, '--', *plan.command])}",
        ]
        return Start("\n".join(script), variables, plan.is_detached and not self.is_tunneled, LEAVE_S)


def _signal_name(status: int) -> str:
    return signal.Signals(-status if status < 0 else status - 128).name
