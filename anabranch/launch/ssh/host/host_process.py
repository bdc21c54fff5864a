"""`anabranch up` in one place: starts it, starts it again if it fails, and makes its ports reachable from here."""

from __future__ import annotations

import asyncio
import json
import shlex
import ssl
import sys
from contextlib import suppress
from enum import Enum, auto
from importlib import import_module
from types import ModuleType
from typing import Any

from anabranch._util.loops import end_tasks, run_beside
from anabranch.errors import AnabranchError, ConnectionLost, MachineFailed, ServerError
from anabranch.host.run_setup.run_directory import LOOPBACK
from anabranch.host.services import local_socket
from anabranch.launch.ssh.connection.address import LOCAL
from anabranch.launch.ssh.connection.shell import DISK_FULL
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.display import page_port
from anabranch.launch.ssh.holdings import HOST_FOLDER, host_folder
from anabranch.launch.ssh.host.routes import free_port
from anabranch.launch.ssh.machines.environment import Installation
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.machines.remote_process import FailureCounter, ProcessExit, RemoteProcess, StartRequest
from anabranch.launch.ssh.remote import host_files, log_only
from anabranch.queue.client.url import RunUrl

NAME = HOST_FOLDER
SAVE_S = 600.0  # for a host that was asked to end, which first writes its checkpoint
ANSWER_S = 10.0


class _Life(Enum):
    """What the launcher knows about the host's process. NEW ──▶ MAY_BE_RUNNING ◀──▶ EXITED."""

    NEW = auto()  # It has never been started.
    MAY_BE_RUNNING = auto()  # It was started, perhaps by another launcher, and its end is not known.
    EXITED = auto()


class HostProcess:
    """The launcher's handle on the host process, `anabranch up`. A host that moves gets a new instance.

    `OwnHosting` calls `start`, and later `stop` or `abandon`. Each attempt within its task starts the host through a
    keeper, or follows the one that may be running. It then reads the host's addresses from the run directory, and
    forwards its ports. From then on the host `is_up`, and `status` and `write_checkpoint` work.
    """

    def __init__(
        self,
        launch: LaunchContext,
        machine: Machine | None,
        *,
        number: int,
        may_be_running: bool = False,
        is_moved: bool = False,
    ) -> None:
        """`machine` is None for the launching machine, where the host then runs in the launch's own folder."""
        self.machine = machine or Machine(launch, NAME, LOCAL)
        self.is_remote = not self.machine.shell.is_local
        self.is_quiet = False  # Its lines go only to the log.
        self.number = number
        self.folder_name = host_folder(number)
        self.task: asyncio.Task[None] | None = None  # returns once the host has exited after its job

        # These are known once it has been up.
        self.own_url: RunUrl | None = None  # as the host has written it
        self.local_url: RunUrl | None = None  # for the launching machine, if the ports can be forwarded
        self.page_port = 0  # on the launching machine

        self._launch = launch
        self._is_moved = is_moved
        self._had_the_page = may_be_running
        self._is_here = machine is None
        self._run_name = "run" if self._is_here else host_files.run_name(launch.record.id)
        # A log holds one keeper's output, and the host may move here.
        log_name = f"{self.folder_name}.{self.machine.name}" if self.is_remote else NAME
        self._process = RemoteProcess(launch, self.machine, log_name, self._show_line)
        if may_be_running:
            self._life = _Life.MAY_BE_RUNNING
        elif is_moved or launch.record.state == "starting":
            self._life = _Life.NEW
        else:
            self._life = _Life.EXITED
        self._has_addresses = False
        self._is_ending = False
        self._ports: dict[int, int] = {}  # of this machine, by the host's ports to which they lead
        self._forwarded: set[tuple[int, int]] = set()  # the connection, and the host's port

    @property
    def is_up(self) -> bool:
        return self._has_addresses and self._process.running.is_set()

    @property
    def directory(self) -> str:
        """The run directory on the host's machine."""
        return f"{self._keeper_folder}/{self._run_name}"

    @property
    def _keeper_folder(self) -> str:
        if self._is_here:
            return str(self._launch.folder.path / "host")
        return self.machine.worker_path(self.folder_name)

    def start(self, *, is_ready: bool = False) -> asyncio.Task[None]:
        """Start or follow the host, unless its task runs. That raises `ServerError` if the host keeps failing.

        With `is_ready`, the first start does not wait for the machine, which may be busy receiving the project.
        """
        if self.task is None or self.task.done():
            self._is_ending = False
            self.task = asyncio.create_task(self._run(is_ready), name="run the host")
        return self.task

    def has_ended(self) -> bool:
        """Whether the host has exited after its job. Raises the error of its task."""
        if self.task is None or not self.task.done():
            return False
        self.task.result()
        return True

    async def stop(self) -> None:
        """Let the host save its model and end, if it can be reached."""
        self._is_ending = True
        is_reached = self._is_here or self.machine.shell.is_connected
        if self.task is not None and self._life is _Life.MAY_BE_RUNNING and is_reached:
            self._process.stop()
            await asyncio.wait([self.task])
        await self.unfollow()

    async def abandon(self) -> None:
        """Give up a host that has no job. One on another machine is left to `relocation.delete_host`."""
        if self.is_remote:
            await self.unfollow()
        else:
            await self.stop()

    async def unfollow(self) -> None:
        if self.task is not None:
            await end_tasks(self.task)

    def kill(self) -> None:
        """Cut `stop` short, and lose whatever the host has not saved."""
        self._process.kill()

    async def _run(self, is_ready: bool) -> None:
        """Run the host until it ends, and start it again after a failure. Raises `ServerError` if it cannot run."""
        failures = FailureCounter()
        problem = ""
        while not failures.is_exhausted:
            failures.begin_attempt()
            connection = self.machine.connection_count
            try:
                if self._is_here:
                    self.machine.installation = Installation(sys.executable)
                elif not is_ready:
                    await self.machine.ensure_ready()
                is_ready = False
                problem = await self._attempt()
                if not problem:
                    return
            except ConnectionLost as error:
                if self._is_ending:  # `Retrieval` ends it, if its machine returns.
                    return
                if await self._process.is_cut_off(connection):
                    continue
                problem = str(error)
            except MachineFailed as error:
                where = "this machine" if self._is_here else self.machine.name
                raise ServerError(f"the host cannot run on {where}: {error}") from None
            failures.add_failure()
        raise ServerError(f"the host keeps failing: {problem}. Its log is {self._process.log}")

    async def _attempt(self) -> str:
        """Start or follow the host. Returns the problem if that calls for another start."""
        start = None
        if self._life is _Life.NEW:
            start = self._start_request(is_restart=False)
        elif self._life is _Life.EXITED:
            await self._prepare_restart()
            start = self._start_request(is_restart=True)
        if not self._is_here:
            self._launch.hold(self.machine.holding("host", self.folder_name))
        self._life = _Life.MAY_BE_RUNNING
        end = await self._follow(start)
        self._life = _Life.EXITED
        if end.status is None and self._holds_the_job():
            return "its folder is gone"
        if self._is_ending or not (end.status or end.was_stopped):
            return ""
        self._launch.screen.notify(f"the host has ended with status {end.status}")
        if end.is_full:
            return DISK_FULL
        if self._process.recent:
            return self._process.recent[-1]
        return f"status {end.status}"

    def _holds_the_job(self) -> bool:
        """Whether the run directory holds a job of which the launcher may have a copy."""
        record = self._launch.record
        return not self._is_here and record.state == "training" and not self._is_ending

    async def _prepare_restart(self) -> None:
        """Remove a killed host's sign of life. A machine that was replaced would begin the job anew in silence."""
        script = f'run={shlex.quote(self.directory)}; rm -f "$run/{local_socket.NAME}"'
        if self._holds_the_job():
            script += '; [ -e "$run/url" ] || { echo "its folder there is gone" >&2; exit 1; }'
        await self.machine.shell.run(script)

    async def _follow(self, start: StartRequest | None) -> ProcessExit:
        """Return the host's exit, and meanwhile find its addresses."""
        running = self._process.run(self._keeper_folder, start)
        try:
            return await run_beside(running, self._find_addresses(), "follow the host")
        finally:
            self._has_addresses = False

    def _start_request(self, *, is_restart: bool) -> StartRequest:
        # Workers may come through one forwarded port, so there is no second server.
        options = "--name launch --host 0.0.0.0 --tls --payloads none"
        # After a restart, its job may be finished, and it would then exit before a worker asks for the model.
        # After a move, it does not hear of the running programs, which may train again.
        if is_restart or self._is_moved:
            options += " --stay"
        # No launch gets this folder while another one's model is only here.
        kept = f"{self._run_name}|{host_files.run_name(self._launch.record.spared_launch)}"
        script = f"""for one in run-*; do case $one in {kept}) ;; *) rm -rf "$one" ;; esac; done
            {self.machine.installation.command("anabranch")} up --dir {self._run_name} {options}"""
        variables = {"PYTHONUNBUFFERED": "1", log_only.VARIABLE: "1"}
        for name, value in self._launch.record.variables.items():
            if name.startswith("ANABRANCH_") and value is not None:  # Settings hold wherever the host runs.
                variables[name] = value
        return StartRequest(script, variables, self._launch.record.away_s, SAVE_S, SAVE_S)

    def _show_line(self, line: str) -> None:
        if not (self._is_ending or self.is_quiet):
            self._launch.screen.notify(f"host: {line}")

    async def _find_addresses(self) -> None:
        """Wait until the host listens, which it does while its local socket's file exists, and read its addresses."""
        await self._process.running.wait()
        output = await self.machine.shell.run(
            f"""run={shlex.quote(self.directory)}
            until [ -s "$run/{local_socket.NAME}" ]; do sleep 0.05 2>/dev/null || sleep 1; done
            echo; cat "$run/url" "$run/page-port" """
        )
        url, own_page_port = output.split()[-2:]
        own_url = RunUrl.parse(url)
        port = await self._forward(own_url.hosts[0][1])
        earlier_port = page_port.recall(self._launch.folder.path) if self._had_the_page else 0
        self.page_port = await self._forward(int(own_page_port), earlier_port)
        self.local_url = own_url.at((LOOPBACK, port))
        if self.is_remote and await _is_refused(port):
            self.local_url = None
        self.own_url = own_url
        self._has_addresses = True

    async def _forward(self, port: int, preferred: int = 0) -> int:
        """Return the port of this machine that leads to one of the host's."""
        if not self.is_remote:
            return port
        local_port = self._ports.setdefault(port, preferred or free_port())
        key = (self.machine.connection_count, port)
        if key not in self._forwarded:
            await self.machine.shell.forward("-L", f"{LOOPBACK}:{local_port}:{LOOPBACK}:{port}")
            self._forwarded.add(key)
        return local_port

    async def status(self) -> dict[str, Any]:
        """Return the run's status, which is empty if the host does not answer."""
        if self.local_url is not None:
            return await status_at(self.local_url)
        with suppress(MachineFailed, ValueError, TimeoutError):
            output = await self._run_command("status", "--json")
            return dict(json.loads(output[output.index("{") :]))
        return {}

    async def drain(self, worker: str) -> bool:
        """Ask a worker to send its last work and leave. Return False if it is not in the run."""
        if self.local_url is not None:
            return await command_at(self.local_url, "drain", worker)
        with suppress(MachineFailed, TimeoutError):
            await self._run_command("drain", worker)
            return True
        return False

    async def _run_command(self, command: str, argument: str) -> str:
        """Without a forwarded port, only a command on its own machine reaches the host."""
        words = shlex.join([command, self.directory, argument])
        async with asyncio.timeout(ANSWER_S):
            return await self.machine.shell.run(f"{self.machine.installation.command('anabranch')} {words}")

    async def write_checkpoint(self) -> None:
        """Ask for a checkpoint, and wait for it. If that fails, the host still writes its regular ones."""
        if self.local_url is not None:
            await command_at(self.local_url, "checkpoint")


async def status_at(url: RunUrl) -> dict[str, Any]:
    """Return a run's status, which is empty if its host does not answer."""
    operate = await import_operate()
    with suppress(AnabranchError, ValueError, *operate.STALL):
        async with asyncio.timeout(ANSWER_S):
            return dict(await operate.status(url))
    return {}


async def command_at(url: RunUrl, action: str, member: str = "") -> bool:
    """Send a run an operator's command, and return whether it has been carried out."""
    operate = await import_operate()
    with suppress(AnabranchError, *operate.STALL):
        async with asyncio.timeout(SAVE_S):
            await operate.obeyed(url, action, lambda _: None, key=member, by="the launcher")
            return True
    return False


async def import_operate() -> ModuleType:
    """Import the client in a thread. That takes a third of a second, for which no worker should wait."""
    return await asyncio.to_thread(import_module, "anabranch.admin.operate")


async def _is_refused(port: int) -> bool:
    """Whether a forwarded port leads nowhere.

    An SSH server that forwards no ports accepts the request, and then closes each connection.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # Only the handshake is sent.
    context.verify_mode = ssl.CERT_NONE
    try:
        async with asyncio.timeout(ANSWER_S):
            _, writer = await asyncio.open_connection(LOOPBACK, port, ssl=context)
    except TimeoutError:  # The link is busy.
        return False
    except OSError:
        return True
    writer.transport.abort()
    return False
