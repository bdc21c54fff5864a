"""One machine of a launch: its connection and its environment."""

from __future__ import annotations

import asyncio
import json
import os
import re
import time
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from anabranch.errors import ConnectionLost, MachineFailed
from anabranch.launch.ssh.display.activity import MachineActivity
from anabranch.launch.ssh.display.screen import Screen
from anabranch.launch.ssh.launch_folder import DEFAULT_REMOTE_DIR, LaunchFolder, LaunchPlan
from anabranch.launch.ssh.machines import login, probe
from anabranch.launch.ssh.machines.environment import Installation, Installer
from anabranch.launch.ssh.machines.machine import Machine, last_line
from anabranch.launch.ssh.plan import variables
from anabranch.launch.ssh.plan.project import Project, some
from anabranch.launch.ssh.remote import folder

FIRST_RETRY_S = 0.5
LAST_RETRY_S = 15.0
SHORTEST_SECRET = 8  # Hiding a shorter value would garble the output.


@dataclass
class Launch:
    """What all parts of a launcher share."""

    record: LaunchFolder
    plan: LaunchPlan
    project: Project
    screen: Screen
    sockets: Path  # a private folder with a short path

    def variables(self) -> dict[str, str]:
        values = {
            name: variables.value_of(name) if value is None else value for name, value in self.plan.variables.items()
        }
        unset = [name for name, value in values.items() if value is None]
        if unset:
            raise MachineFailed(f"the launch passes on {some(unset)}: export that, and run `anabranch attach` again")
        return {name: value or "" for name, value in values.items()}

    def secrets(self) -> str:
        """Return a pattern for the values of secret variables, and for the password in any URL."""
        values = [variables.value_of(name) or "" for name, value in self.plan.variables.items() if value is None]
        hidden = [re.escape(value) for value in (*values, self.plan.key) if len(value) >= SHORTEST_SECRET]
        return "|".join([*hidden, r"(?<=://)[^\s/@:]*:[^\s/@]+(?=@)"])

    def hide_secrets(self, text: str) -> str:
        return re.sub(self.secrets(), "***", text)


class MachineSetup:
    survey: probe.MachineFacts
    installation: Installation

    def __init__(self, launch: Launch, name: str, address: str) -> None:
        self.name = name
        self._launch = launch
        self.machine = Machine(address, launch.sockets / os.urandom(4).hex())
        self.connections = 0  # that have been made. Each has its own forwarded ports.
        self.waits_for_return = True  # after a lost connection
        self.activity = MachineActivity(launch.hide_secrets)
        self.gpu_problem: str | None = (
            None  # why torch cannot use its GPU; "" if it can, and None until that is known
        )
        self.folders_lock = asyncio.Lock()  # Its workers get their files one by one, so that they can share them.
        self._stack = AsyncExitStack()
        self._lock = asyncio.Lock()
        self._installed_on = 0  # the number of a connection
        self._failure: MachineFailed | None = None  # which the other workers of the machine need not repeat

    def say(self, text: str) -> None:
        self._launch.screen.say(f"{self.name}: {text}")

    def place(self, worker: str) -> str:
        return f"{self.survey.folder}/projects/{self._launch.plan.place}/{worker}"

    def forgive(self) -> None:
        self._failure = None
        self.gpu_problem = None

    async def ready(self, *, installs: bool = True) -> None:
        """Connect and install, unless that is done. A machine that has answered before gets time to come back."""
        async with self._lock:
            if self._failure is not None:
                raise self._failure
            try:
                if not self.machine.is_connected:
                    await self._connect(
                        self._launch.plan.wait_s if self.connections and self.waits_for_return else 0.0
                    )
            except MachineFailed as error:
                self._failure = MachineFailed(str(error))
                raise self._failure from None
            if installs and self._installed_on != self.connections:
                await self._install()

    async def _connect(self, patience_s: float) -> None:
        plan = self._launch.plan
        give_up_at = time.monotonic() + patience_s
        wait_s = FIRST_RETRY_S
        await self.close()
        if patience_s:
            self.say(f"the connection is lost; trying again for {patience_s:g} s (--wait-s)")
        is_remote = not self.machine.is_local  # This machine's commands inherit the launcher's environment.
        script = probe.script(plan.remote_dir, logs_in=is_remote, conda_environment=plan.conda)
        with self.activity.doing("checking", "the connection"):
            while True:
                try:
                    said = await self._stack.enter_async_context(self.machine.connected(script))
                    break
                except ConnectionLost:
                    if time.monotonic() + wait_s > give_up_at:
                        raise
                    await asyncio.sleep(wait_s)
                    wait_s = min(2 * wait_s, LAST_RETRY_S)
        self.survey = probe.read(said, plan.variables.get("CUDA_VISIBLE_DEVICES"))
        self.machine.has_rsync = self.survey.has_rsync
        if is_remote:
            self._use_login()
        self.connections += 1

    def _use_login(self) -> None:
        plan = self._launch.plan
        if plan.conda and not self.survey.conda_prefix:
            raise MachineFailed(
                f"it has no conda environment {plan.conda}, or its login finds no conda: check --conda"
            )
        if not self.survey.login_file and not self.connections:
            self.say("its login shell does not run a command, so the script lacks the variables of a login")
        if plan.remote_dir == DEFAULT_REMOTE_DIR:
            cache_parent = ""
        else:
            cache_parent = self.survey.folder
        self.machine.preamble = login.preamble(self.survey.login_file, cache_parent)

    def _installer(self) -> Installer:
        launch = self._launch
        packages = launch.plan.packages
        has_setup = bool(launch.plan.setup)
        return Installer(
            self.machine, self.survey, packages, launch.variables, self.say, self.store_log, self.activity, has_setup
        )

    async def _install(self) -> None:
        plan = self._launch.plan
        python = plan.python
        if self.machine.is_local:
            python = plan.packages.local_python
        elif plan.conda:
            python = f"{self.survey.conda_prefix}/bin/python"
        try:
            with self.activity.doing("checking", "its environment"):
                self.installation = await self._installer().install(python, plan.release, self._launch.record.archive)
        except MachineFailed as error:
            self._failure = None if isinstance(error, ConnectionLost) else error
            raise
        self._installed_on = self.connections

    async def check_gpu(self) -> None:
        """Set `gpu_problem`, once. The machine must be ready."""
        async with self.folders_lock:
            if self.gpu_problem is None:
                with self.activity.doing("checking", "whether torch can use its GPU"):
                    self.gpu_problem = await self._installer().gpu_problem(self.installation)

    def store_log(self, text: str, kind: str = "install") -> Path:
        log = self._launch.record.log(f"{self.name}.{kind}")
        log.write_text(self._launch.hide_secrets(text))
        return log.relative_to(self._launch.record.root)

    async def close(self) -> None:
        await self._stack.aclose()

    async def ask(self, action: str, **arguments: Any) -> Any:
        """Call a function of `remote/folder.py`."""
        command = f"{self.installation.command(folder.__name__)} {action}"
        return json.loads(last_line(await self.machine.run(command, json.dumps(arguments).encode())))
