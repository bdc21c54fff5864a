"""One machine of a launch: its connection and its environment."""

from __future__ import annotations

import asyncio
import json
import os
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

from anabranch._util.loops import run_beside
from anabranch._util.values import duration_text
from anabranch.errors import ConnectionLost, MachineFailed
from anabranch.launch.local import gpus
from anabranch.launch.ssh.connection.shell import MachineShell
from anabranch.launch.ssh.connection.subprocesses import last_line
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.display.activity import MachineActivity
from anabranch.launch.ssh.holdings import HoldingKind, MachineHolding
from anabranch.launch.ssh.launch_folder import DEFAULT_REMOTE_DIR
from anabranch.launch.ssh.machines import login, probe
from anabranch.launch.ssh.machines.environment import Installation, Installer
from anabranch.launch.ssh.remote import folder, store

FIRST_RETRY_S = 0.5
MAX_RETRY_S = 10.0
REFUSED_RETRY_S = 180.0  # after a refused login, since a server may ban a client for frequent ones
#: These two count only the time in which a machine does not answer while another one does.
ABSENT_S = 30.0  # The job then goes on without what the machine has.
GONE_S = 300.0  # The end of the launch then no longer waits for it.
#: A longer attempt may include this machine's sleep, so it counts as no more.
MAX_ATTEMPT_S = 25.0


class Machine:
    """One machine of a launch, which its workers and perhaps the host share.

    Each of them calls `ensure_ready` before it uses the machine, and again after a `ConnectionLost`. The first call
    connects and reads the `info`, and the first with `installs` builds the `installation`. A failure is raised again
    for all later callers, until `reset_failure`. The controller calls `close` last.
    """

    info: probe.MachineInfo
    installation: Installation

    def __init__(self, launch: LaunchContext, name: str, address: str) -> None:
        self.name = name
        self.address = address
        self._launch = launch
        self.shell = MachineShell(address, launch.sockets / os.urandom(4).hex())
        launch.shells.append(self.shell)
        self.connection_count = 0  # Each connection has its own forwarded ports.
        self.waits_for_return = True  # after a lost connection
        self.needs_room = True  # at its first connection. Files can be fetched from a full disk.
        self.activity = MachineActivity(launch.hide_secrets)
        #: Why torch cannot use some of its GPUs, by their names. This is None until `check_gpu` has found out.
        self.gpu_problems: dict[str, str] | None = None
        self.folders_lock = asyncio.Lock()  # Its workers get their files one by one, so that they can share them.
        self._absent_s = 0.0
        self._stack = AsyncExitStack()
        self._lock = asyncio.Lock()
        self._installed_on = 0  # the `connection_count` at the last installation
        self._failure: MachineFailed | None = None  # which the other workers of the machine need not repeat

    def notify(self, text: str, worker: str = "") -> None:
        """Show the user a message about this machine, or about one of its workers."""
        self._launch.screen.notify(f"{worker or self.name}: {text}")

    def holding(self, kind: HoldingKind, own_folder: str) -> MachineHolding:
        """Return the record's entry for a worker's or the host's own folder on this machine."""
        return MachineHolding(kind=kind, machine=self.name, address=self.address, folder=own_folder)

    def worker_path(self, worker: str) -> str:
        """Return a worker's own folder on this machine."""
        return f"{self.info.folder}/projects/{self._launch.record.place}/{worker}"

    @property
    def store(self) -> str:
        return f"{self.info.folder}/{store.FOLDER}"

    @property
    def is_absent(self) -> bool:
        return not self.shell.is_connected and (self._absent_s > ABSENT_S or self._failure is not None)

    @property
    def is_gone(self) -> bool:
        return self._absent_s > GONE_S

    @property
    def gpu_problem(self) -> str | None:
        """Why torch can use none of its GPUs. This is "" if it can use one, and None before `check_gpu`."""
        if self.gpu_problems is None:
            return None
        has_usable_gpu = any(gpu not in self.gpu_problems for gpu in self.info.free_gpus)
        return "" if has_usable_gpu else next(iter(self.gpu_problems.values()), "")

    def has_connection(self, number: int) -> bool:
        """Whether the connection with this `connection_count` still holds."""
        return self.shell.is_local or (self.shell.is_connected and self.connection_count == number)

    def reset_failure(self) -> None:
        """Give a machine that has dropped out a new try."""
        self._failure = None
        self.gpu_problems = None

    async def ensure_ready(self, *, installs: bool = True) -> None:
        """Connect and install, unless that is done. A machine that has answered before gets time to come back."""
        async with self._lock:
            if self._failure is not None:
                raise self._failure
            try:
                if not self.shell.is_connected:
                    await self._connect_patiently()
            except MachineFailed as error:
                await self.close()  # It may have answered, so that `is_connected` would hold without any `info`.
                self._failure = MachineFailed(str(error))
                raise self._failure from None
            if installs and self._installed_on != self.connection_count:
                await self._install()

    async def persist[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Do some work, again after each lost connection. Raises `MachineFailed` once the machine `is_absent`."""

        async def repeat() -> T:
            while True:
                try:
                    await self.ensure_ready()
                    return await work()
                except ConnectionLost:
                    await asyncio.sleep(FIRST_RETRY_S)

        async def watch() -> None:
            while not self.is_absent:  # noqa: ASYNC110
                await asyncio.sleep(FIRST_RETRY_S)
            raise MachineFailed("it does not answer")

        return await run_beside(repeat(), watch(), f"work on {self.name}")

    async def _connect_patiently(self) -> None:
        """Connect, and retry for up to --wait-s while the launch is waiting for this machine."""
        left_s = self._launch.record.wait_s
        if self._is_awaited() and left_s and not self._absent_s:
            self.notify(
                f"the connection is lost; trying again for {duration_text(left_s)} (--wait-s). If the machine is "
                f"gone, `anabranch attach --remove {self.name}` gives it up"
            )
        pause_s = 0.0
        with self.activity.doing("checking", "the connection"):
            while True:
                was_online = self._launch.is_online
                await asyncio.sleep(pause_s)
                began = time.monotonic()
                try:
                    await self._connect()
                    break
                except MachineFailed as error:
                    spent_s = pause_s + min(time.monotonic() - began, MAX_ATTEMPT_S)
                    left_s -= spent_s
                    self._count_absence(spent_s, was_online=was_online)
                    if left_s <= 0 or not self._is_awaited() or self.shell.is_connected:
                        raise
                    pause_s = min(self._next_pause_s(pause_s, error), left_s)
        if self.connection_count > 1:
            self.notify("it is connected again")
        self._absent_s = 0.0

    def _is_awaited(self) -> bool:
        is_needless = self.is_gone and self._launch.record.state in ("collecting", "finished")
        return self.connection_count > 0 and self.waits_for_return and not is_needless

    def _count_absence(self, spent_s: float, *, was_online: bool) -> None:
        if was_online and self._launch.is_online:
            self._absent_s += min(spent_s, MAX_ATTEMPT_S)
        elif not self.is_absent:  # The other connections were already dead, but had not noticed it yet.
            self._absent_s = 0.0

    def _next_pause_s(self, pause_s: float, error: MachineFailed) -> float:
        if isinstance(error, ConnectionLost):
            return min(max(FIRST_RETRY_S, 2 * pause_s), MAX_RETRY_S)
        if pause_s != REFUSED_RETRY_S:  # The agent of a laptop that has just woken may still be locked.
            self.notify(f"{error}. Trying again every {REFUSED_RETRY_S:g} s")
        return REFUSED_RETRY_S

    async def _connect(self) -> None:
        record = self._launch.record
        await self.close()
        is_remote = not self.shell.is_local  # This machine's commands inherit the launcher's environment.
        script = probe.script(record.remote_dir, logs_in=is_remote, conda_environment=record.conda)
        output = await self._stack.enter_async_context(self.shell.connected(script))
        needs_room = self.needs_room and not self.connection_count
        self.info = probe.read(output, record.variables.get("CUDA_VISIBLE_DEVICES"), needs_room=needs_room)
        self.shell.has_rsync = self.info.has_rsync
        if is_remote:
            self._use_login()
        self.connection_count += 1

    def _use_login(self) -> None:
        record = self._launch.record
        if record.conda and not self.info.conda_prefix:
            raise MachineFailed(
                f"it has no conda environment {record.conda}, or its login finds no conda: check --conda"
            )
        if not self.info.login_file and not self.connection_count:
            self.notify("its login shell does not run a command, so the script lacks the variables of a login")
        if record.remote_dir == DEFAULT_REMOTE_DIR:
            cache_parent = ""
        else:
            cache_parent = self.info.folder
        self.shell.preamble = login.preamble(self.info.login_file, cache_parent)

    def _installer(self) -> Installer:
        launch = self._launch
        packages = launch.record.packages
        has_setup = bool(launch.record.setup)
        return Installer(
            self.shell, self.info, packages, launch.variables, self.notify, self.store_log, self.activity, has_setup
        )

    async def _install(self) -> None:
        record = self._launch.record
        python = record.python
        if self.shell.is_local:
            python = record.packages.local_python
        elif record.conda:
            python = f"{self.info.conda_prefix}/bin/python"
        try:
            with self.activity.doing("checking", "its environment"):
                self.installation = await self._installer().install(
                    python, record.release, self._launch.folder.archive
                )
        except MachineFailed as error:
            self._failure = None if isinstance(error, ConnectionLost) else error
            raise
        await self._stack.enter_async_context(self.shell.sharing_one_session(self.installation.python))
        self._installed_on = self.connection_count

    async def check_gpu(self) -> None:
        """Set `gpu_problems`, once. The machine must be ready."""
        async with self.folders_lock:
            if self.gpu_problems is None:
                with self.activity.doing("checking", "whether torch can use its GPU"):
                    self.gpu_problems = await self._installer().gpu_problems(self.installation)

    async def refresh_busy_gpus(self) -> None:
        """Update the `info`. GPUs that the user has named are used even if they are busy."""
        if self.info.gpus and "CUDA_VISIBLE_DEVICES" not in self._launch.record.variables:
            output = await self.shell.run(f"echo{probe.LIST_GPUS}")
            rows = [gpus.Gpu.parse(line.removeprefix("@gpu ")) for line in output.splitlines()]
            self.info = replace(self.info, busy_gpus=gpus.busy(list(filter(None, rows)), self.info.gpus))

    def store_log(self, text: str, kind: str = "install") -> Path:
        """Keep the output of a failed command in the launch's folder, and return the path to show."""
        log = self._launch.folder.log(f"{self.name}.{kind}")
        log.write_text(self._launch.hide_secrets(text))
        return self._launch.folder.shown(log)

    async def close(self) -> None:
        await self._stack.aclose()

    async def call_remote(self, action: str, module: str = folder.__name__, **arguments: Any) -> Any:
        command = f"{self.installation.command(module)} {action}"
        return json.loads(last_line(await self.shell.run(command, json.dumps(arguments).encode())))
