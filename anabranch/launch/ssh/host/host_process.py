"""`anabranch up` in one place: starts it, starts it again if it fails, and makes its ports reachable from here."""

from __future__ import annotations

import asyncio
import json
import shlex
import ssl
import sys
import time
from contextlib import suppress
from importlib import import_module
from types import ModuleType
from typing import Any

from anabranch._util.loops import end_tasks
from anabranch.errors import AnabranchError, ConnectionLost, MachineFailed, ServerError
from anabranch.host.run_setup.run_directory import LOOPBACK
from anabranch.host.services import local_socket
from anabranch.launch.ssh.host.routes import free_port
from anabranch.launch.ssh.machines.environment import Installation
from anabranch.launch.ssh.machines.machine import DISK_FULL, LOCAL
from anabranch.launch.ssh.machines.machine_setup import Launch, MachineSetup
from anabranch.launch.ssh.machines.remote_process import HEALTHY_S, RESTARTS, SETTLE_S, Exit, RemoteProcess, Start
from anabranch.launch.ssh.remote import log_only
from anabranch.queue.client.url import RunUrl

NAME = "the-host"
SAVE_S = 600.0  # for a host that was asked to end, which first writes its checkpoint
ANSWER_S = 10.0


class HostProcess:
    """`site` is None for the launching machine. With `may_run`, another launcher may have started the host."""

    def __init__(self, launch: Launch, site: MachineSetup | None, *, may_run: bool = False) -> None:
        self._launch = launch
        self.site = site or MachineSetup(launch, NAME, LOCAL)
        self.is_remote = not self.site.machine.is_local
        self.own: RunUrl | None = None  # as the host has written it
        self.here: RunUrl | None = None  # for this machine, unless the host's forwards no ports
        self.page_port = 0  # likewise
        self.is_quiet = False  # Its lines go only to the log.
        self._is_here = site is None
        # A log holds one keeper's output, and the host may move here.
        log_name = f"{NAME}.{self.site.name}" if self.is_remote else NAME
        self._program = RemoteProcess(launch, self.site, log_name, self._read)
        self._folder = "run" if site is None else f"run-{launch.plan.id}"
        self._may_run = may_run
        self._has_begun = may_run or launch.plan.state != "starting"
        self._is_found = False
        self._is_ending = False
        self._is_over = asyncio.Event()  # `run` is not running.
        self._is_over.set()
        self._ports: dict[int, int] = {}  # of this machine, by the host's ports to which they lead
        self._forwarded: set[tuple[int, int]] = set()  # the connection, and the host's port

    @property
    def is_up(self) -> bool:
        return self._is_found and self._program.running.is_set()

    @property
    def directory(self) -> str:
        """The run directory on the host's machine."""
        return f"{self._place}/{self._folder}"

    @property
    def _place(self) -> str:
        if self._is_here:
            return str(self._launch.record.path / "host")
        return self.site.place(NAME)

    async def stop(self) -> None:
        """End the host if it can be reached. Otherwise, the caller must still cancel `run`."""
        self._is_ending = True
        if self._may_run and (self._is_here or self.site.machine.is_connected):
            self._program.stop()
            await self._is_over.wait()

    async def run(self, *, is_ready: bool = False) -> None:
        """Return once the host has exited after its job. Raises `ServerError` if it keeps failing.

        With `is_ready`, the first start does not wait for the machine, which may be busy receiving the project.
        """
        self._is_over.clear()
        try:
            await self._run(is_ready)
        finally:
            self._is_over.set()

    async def _run(self, is_ready: bool) -> None:
        failures = 0
        problem = ""
        while failures <= RESTARTS:
            began = time.monotonic()
            try:
                if self._is_here:
                    self.site.installation = Installation(sys.executable)
                elif failures or not is_ready:
                    await self.site.ready()
                problem = await self._attempt()
                if not problem:
                    return
            except ConnectionLost as error:
                if self._is_ending and not self._launch.plan.is_detached:  # Its keeper ends it.
                    return
                problem = str(error)
                await asyncio.sleep(SETTLE_S)
            except MachineFailed as error:
                where = "this machine" if self._is_here else self.site.name
                raise ServerError(f"the host cannot run on {where}: {error}") from None
            failures = 1 if time.monotonic() - began > HEALTHY_S else failures + 1
        raise ServerError(f"the host keeps failing: {problem}. Its log is {self._program.log}")

    async def _attempt(self) -> str:
        """Start or follow the host. Returns the problem if that calls for another start."""
        start = None
        if not self._may_run:
            if self._has_begun:
                await self._prepare_restart()
            start = self._start()
        self._may_run = True
        end = await self._follow(start)
        self._may_run = False
        if end.status is None and self._is_needed():
            return "its folder is gone"
        if self._is_ending or not (end.status or end.was_stopped):
            return ""
        self._launch.screen.say(f"the host has ended with status {end.status}")
        if end.is_full:
            return DISK_FULL
        return next(reversed(self._program.recent), f"status {end.status}")

    def _is_needed(self) -> bool:
        """Whether the run directory holds a job of which the launcher may have a copy."""
        plan = self._launch.plan
        return self.is_remote and plan.state == "training" and not (plan.is_detached or self._is_ending)

    async def _prepare_restart(self) -> None:
        """Remove a killed host's sign of life. A machine that was replaced would begin the job anew in silence."""
        script = f'run={shlex.quote(self.directory)}; rm -f "$run/{local_socket.NAME}"'
        if self._is_needed():
            script += "; [ -e \"$run/url\" ] || { echo 'its folder there is gone' >&2; exit 1; }"
        await self.site.machine.run(script)

    async def _follow(self, start: Start | None) -> Exit:
        running = asyncio.create_task(self._program.run(self._place, start), name="follow the host")
        finding = asyncio.create_task(self._find(), name="find the host's addresses")
        try:
            await asyncio.wait([running, finding], return_when=asyncio.FIRST_COMPLETED)
            if finding.done() and not running.done():
                finding.result()
            return await running
        finally:
            self._is_found = False
            await end_tasks(running, finding)

    def _start(self) -> Start:
        # Workers may come through one forwarded port, so there is no second server.
        options = "--name launch --host 0.0.0.0 --tls --payloads none"
        if self._has_begun:  # Its job may be finished, and it would then exit before a worker asks for the model.
            options += " --stay"
        self._has_begun = True
        script = f"""for one in run-*; do [ "$one" = {self._folder} ] || rm -rf "$one"; done
            {self.site.installation.command("anabranch")} up --dir {self._folder} {options}"""
        variables = {"PYTHONUNBUFFERED": "1", log_only.VARIABLE: "1"}
        for name, value in self._launch.plan.variables.items():
            if name.startswith("ANABRANCH_") and value is not None:  # Settings hold wherever the host runs.
                variables[name] = value
        return Start(script, variables, self._launch.plan.is_detached, SAVE_S, SAVE_S)

    def _read(self, line: str) -> None:
        if not (self._is_ending or self.is_quiet):
            self._launch.screen.say(f"host: {line}")

    async def _find(self) -> None:
        """Wait until the host listens, which it does while its local socket's file exists, and read its addresses."""
        await self._program.running.wait()
        said = await self.site.machine.run(
            f"""run={shlex.quote(self.directory)}
            until [ -s "$run/{local_socket.NAME}" ]; do sleep 0.05 2>/dev/null || sleep 1; done
            echo; cat "$run/url" "$run/page-port" """
        )
        url, page = said.split()[-2:]
        self.own = RunUrl.parse(url)
        port = await self._forward(self.own.hosts[0][1])
        self.page_port = await self._forward(int(page))
        self.here = self.own.at((LOOPBACK, port))
        if self.is_remote and await _is_refused(port):
            self.here = None
        self._is_found = True

    async def _forward(self, port: int) -> int:
        """Return the port of this machine that leads to one of the host's."""
        if not self.is_remote:
            return port
        here = self._ports.setdefault(port, free_port())
        key = (self.site.connections, port)
        if key not in self._forwarded:
            await self.site.machine.forward("-L", f"{LOOPBACK}:{here}:{LOOPBACK}:{port}")
            self._forwarded.add(key)
        return here

    async def status(self) -> dict[str, Any]:
        """Return the run's status, which is empty if the host does not answer."""
        operate = await _operate()
        with suppress(AnabranchError, ValueError, *operate.STALL):
            async with asyncio.timeout(ANSWER_S):
                if self.here is not None:
                    return dict(await operate.status(self.here))
                command = f"{self.site.installation.command('anabranch')} status --json {shlex.quote(self.directory)}"
                said = await self.site.machine.run(command)
                return dict(json.loads(said[said.index("{") :]))
        return {}

    async def write_checkpoint(self) -> None:
        """Ask for a checkpoint, and wait for it. If that fails, the host still writes its regular ones."""
        operate = await _operate()
        if self.here is not None:
            with suppress(AnabranchError, *operate.STALL):
                async with asyncio.timeout(SAVE_S):
                    await operate.obeyed(self.here, "checkpoint", lambda _: None, by="the launcher")


async def _operate() -> ModuleType:
    """This import takes a third of a second, for which no worker should wait."""
    return await asyncio.to_thread(import_module, "anabranch.admin.operate")


async def _is_refused(port: int) -> bool:
    """An SSH server that forwards no ports accepts the request, and then closes each connection."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # Only the handshake is sent.
    context.verify_mode = ssl.CERT_NONE
    try:
        _, writer = await asyncio.wait_for(asyncio.open_connection(LOOPBACK, port, ssl=context), ANSWER_S)
    except TimeoutError:  # The link is busy.
        return False
    except OSError:
        return True
    writer.transport.abort()
    return False
