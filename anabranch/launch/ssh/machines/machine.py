"""One machine of a launch: its connection and its environment."""

from __future__ import annotations

import asyncio
import json
import os
import time
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from anabranch.errors import ConnectionLost, MachineFailed
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.display.activity import MachineActivity
from anabranch.launch.ssh.holdings import HoldingKind, MachineHolding
from anabranch.launch.ssh.launch_folder import DEFAULT_REMOTE_DIR
from anabranch.launch.ssh.machines import login, probe
from anabranch.launch.ssh.machines.environment import Installation, Installer
from anabranch.launch.ssh.machines.shell import MachineShell
from anabranch.launch.ssh.machines.subprocesses import last_line
from anabranch.launch.ssh.remote import folder, store

FIRST_RETRY_S = 0.5
MAX_RETRY_S = 15.0


class Machine:
    """One machine of a launch, which its workers and perhaps the host share.

    Each of them calls `ensure_ready` before it uses the machine, and again after a `ConnectionLost`. The first call
    connects and reads the `facts`, and the first with `installs` builds the `installation`. A failure is raised again
    for all later callers, until `reset_failure`. The controller calls `close` last.
    """

    facts: probe.MachineFacts
    installation: Installation

    def __init__(self, launch: LaunchContext, name: str, address: str) -> None:
        self.name = name
        self.address = address
        self._launch = launch
        self.shell = MachineShell(address, launch.sockets / os.urandom(4).hex())
        self.connection_count = 0  # Each connection has its own forwarded ports.
        self.waits_for_return = True  # after a lost connection
        self.needs_room = True  # at its first connection. Files can be fetched from a full disk.
        self.activity = MachineActivity(launch.hide_secrets)
        #: Why torch cannot use its GPU. This is "" if it can, and None until `check_gpu` has found out.
        self.gpu_problem: str | None = None
        self.folders_lock = asyncio.Lock()  # Its workers get their files one by one, so that they can share them.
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
        return f"{self.facts.folder}/projects/{self._launch.plan.place}/{worker}"

    @property
    def store(self) -> str:
        """The folder of `remote/store.py`."""
        return f"{self.facts.folder}/{store.FOLDER}"

    def reset_failure(self) -> None:
        """Give a machine that has dropped out a new try."""
        self._failure = None
        self.gpu_problem = None

    async def ensure_ready(self, *, installs: bool = True) -> None:
        """Connect and install, unless that is done. A machine that has answered before gets time to come back."""
        async with self._lock:
            if self._failure is not None:
                raise self._failure
            try:
                if not self.shell.is_connected:
                    may_return = self.connection_count > 0 and self.waits_for_return
                    await self._connect(self._launch.plan.wait_s if may_return else 0.0)
            except MachineFailed as error:
                await self.close()  # It may have answered, so that `is_connected` would hold without any `facts`.
                self._failure = MachineFailed(str(error))
                raise self._failure from None
            if installs and self._installed_on != self.connection_count:
                await self._install()

    async def _connect(self, patience_s: float) -> None:
        plan = self._launch.plan
        give_up_at = time.monotonic() + patience_s
        wait_s = FIRST_RETRY_S
        await self.close()
        if patience_s:
            self.notify(f"the connection is lost; trying again for {patience_s:g} s (--wait-s)")
        is_remote = not self.shell.is_local  # This machine's commands inherit the launcher's environment.
        script = probe.script(plan.remote_dir, logs_in=is_remote, conda_environment=plan.conda)
        with self.activity.doing("checking", "the connection"):
            while True:
                try:
                    output = await self._stack.enter_async_context(self.shell.connected(script))
                    break
                except ConnectionLost:
                    if time.monotonic() + wait_s > give_up_at:
                        raise
                    await asyncio.sleep(wait_s)
                    wait_s = min(2 * wait_s, MAX_RETRY_S)
        needs_room = self.needs_room and not self.connection_count
        self.facts = probe.read(output, plan.variables.get("CUDA_VISIBLE_DEVICES"), needs_room=needs_room)
        self.shell.has_rsync = self.facts.has_rsync
        if is_remote:
            self._use_login()
        self.connection_count += 1

    def _use_login(self) -> None:
        plan = self._launch.plan
        if plan.conda and not self.facts.conda_prefix:
            raise MachineFailed(
                f"it has no conda environment {plan.conda}, or its login finds no conda: check --conda"
            )
        if not self.facts.login_file and not self.connection_count:
            self.notify("its login shell does not run a command, so the script lacks the variables of a login")
        if plan.remote_dir == DEFAULT_REMOTE_DIR:
            cache_parent = ""
        else:
            cache_parent = self.facts.folder
        self.shell.preamble = login.preamble(self.facts.login_file, cache_parent)

    def _installer(self) -> Installer:
        launch = self._launch
        packages = launch.plan.packages
        has_setup = bool(launch.plan.setup)
        return Installer(
            self.shell, self.facts, packages, launch.variables, self.notify, self.store_log, self.activity, has_setup
        )

    async def _install(self) -> None:
        plan = self._launch.plan
        python = plan.python
        if self.shell.is_local:
            python = plan.packages.local_python
        elif plan.conda:
            python = f"{self.facts.conda_prefix}/bin/python"
        try:
            with self.activity.doing("checking", "its environment"):
                self.installation = await self._installer().install(python, plan.release, self._launch.folder.archive)
        except MachineFailed as error:
            self._failure = None if isinstance(error, ConnectionLost) else error
            raise
        self._installed_on = self.connection_count

    async def check_gpu(self) -> None:
        """Set `gpu_problem`, once. The machine must be ready."""
        async with self.folders_lock:
            if self.gpu_problem is None:
                with self.activity.doing("checking", "whether torch can use its GPU"):
                    self.gpu_problem = await self._installer().gpu_problem(self.installation)

    def store_log(self, text: str, kind: str = "install") -> Path:
        """Keep the output of a failed command in the launch's folder, and return the path to show."""
        log = self._launch.folder.log(f"{self.name}.{kind}")
        log.write_text(self._launch.hide_secrets(text))
        return self._launch.folder.shown(log)

    async def close(self) -> None:
        """End the connection."""
        await self._stack.aclose()

    async def call_remote(self, action: str, module: str = folder.__name__, **arguments: Any) -> Any:
        """Call a function of a module in `remote/`."""
        command = f"{self.installation.command(module)} {action}"
        return json.loads(last_line(await self.shell.run(command, json.dumps(arguments).encode())))
