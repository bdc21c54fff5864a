"""One machine of a launch: its connection, its environment and its workers' folders."""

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

from anabranch._util.values import size_text
from anabranch.commands.fleet import survey
from anabranch.commands.fleet.environment import Installation, Installer
from anabranch.commands.fleet.machine import Machine, last_line
from anabranch.commands.fleet.project import Project, counted, some
from anabranch.commands.fleet.record import Plan, Record
from anabranch.commands.fleet.remote import folder
from anabranch.commands.fleet.screen import Screen
from anabranch.errors import ConnectionLost, MachineFailed

FIRST_RETRY_S, LAST_RETRY_S = 0.5, 15.0
SHORTEST_SECRET = 8  # Hiding a shorter value would garble the output.


@dataclass
class Launch:
    """What all parts of a launcher share."""

    record: Record
    plan: Plan
    project: Project
    screen: Screen
    sockets: Path  # a private folder with a short path

    def variables(self) -> dict[str, str]:
        values = {
            name: os.environ.get(name) if value is None else value for name, value in self.plan.variables.items()
        }
        if unset := [name for name, value in values.items() if value is None]:
            raise MachineFailed(f"the launch passes on {some(unset)}: export that, and run `anabranch attach` again")
        return {name: value or "" for name, value in values.items()}

    def secrets(self) -> str:
        """Return a pattern for the values of secret variables, and for the password in any URL."""
        values = [os.environ.get(name, "") for name, value in self.plan.variables.items() if value is None]
        hidden = [re.escape(value) for value in (*values, self.plan.key) if len(value) >= SHORTEST_SECRET]
        return "|".join([*hidden, r"(?<=://)[^\s/@:]*:[^\s/@]+(?=@)"])


class Site:
    survey: survey.Survey
    installation: Installation

    def __init__(self, launch: Launch, name: str, address: str) -> None:
        self.name, self._launch = name, launch
        self.machine = Machine(address, launch.sockets / os.urandom(4).hex())
        self.connections = 0  # that have been made. Each has its own forwarded ports.
        self._stack, self._lock = AsyncExitStack(), asyncio.Lock()
        self._installed_on = 0  # the number of a connection
        self._failure: MachineFailed | None = None  # which the other workers of the machine need not repeat

    def say(self, text: str) -> None:
        self._launch.screen.say(f"{self.name}: {text}")

    def place(self, worker: str) -> str:
        return f"{self.survey.folder}/projects/{self._launch.plan.place}/{worker}"

    def forgive(self) -> None:
        self._failure = None

    async def ready(self, *, installs: bool = True) -> None:
        """Connect and install, unless that is done. A machine that has answered before gets time to come back."""
        async with self._lock:
            if self._failure is not None:
                raise self._failure
            try:
                if not self.machine.is_connected:
                    await self._connect(self._launch.plan.wait_s if self.connections else 0.0)
            except MachineFailed as error:
                self._failure = MachineFailed(str(error))
                raise self._failure from None
            if installs and self._installed_on != self.connections:
                await self._install()

    async def _connect(self, patience_s: float) -> None:
        plan, give_up_at, wait_s = self._launch.plan, time.monotonic() + patience_s, FIRST_RETRY_S
        await self.close()
        if self.connections:
            self.say(f"the connection is lost; trying again for {patience_s:g} s (--wait-s)")
        while True:
            try:
                said = await self._stack.enter_async_context(self.machine.connected(survey.script(plan.remote_dir)))
                break
            except ConnectionLost:
                if time.monotonic() + wait_s > give_up_at:
                    raise
                await asyncio.sleep(wait_s)
                wait_s = min(2 * wait_s, LAST_RETRY_S)
        self.survey = survey.read(said, plan.variables.get("CUDA_VISIBLE_DEVICES"))
        self.machine.has_rsync = self.survey.has_rsync
        self.connections += 1

    async def _install(self) -> None:
        launch = self._launch
        python = launch.plan.packages.local_python if self.machine.is_local else launch.plan.python
        installer = Installer(
            self.machine, self.survey, launch.plan.packages, launch.variables, self.say, self._store
        )
        try:
            self.installation = await installer.install(python, launch.plan.release, launch.record.archive)
        except MachineFailed as error:
            self._failure = None if isinstance(error, ConnectionLost) else error
            raise
        self._installed_on = self.connections

    def _store(self, text: str) -> Path:
        log = self._launch.record.log(f"{self.name}.install")
        log.write_text(re.sub(self._launch.secrets(), "***", text))
        return log.relative_to(self._launch.record.root)

    async def close(self) -> None:
        await self._stack.aclose()

    async def ask(self, action: str, **arguments: Any) -> Any:
        """Call a function of `remote/folder.py`."""
        command = f"{self.installation.command(folder.__name__)} {action}"
        return json.loads(last_line(await self.machine.run(command, json.dumps(arguments).encode())))

    async def furnish(self, worker: str) -> None:
        """Give a worker the project as it was when the launch began."""
        record, project, place = self._launch.record, self._launch.project, self.place(worker)
        known: dict[str, Any] = {"place": place, "launch": self._launch.plan.id, "files": project.files}
        async with self._lock:  # Each copy needs its own room.
            found = await self.ask(
                "prepare", **known, folders=project.folders, paths=project.required + project.linked
            )
            self._check_paths(found["missing"])
            if not found["is_new"]:
                return
            copied = [name for name in found["needed"] if name in project.copied]
            others = [name for name in found["needed"] if name not in project.copied]
            if (size := project.size(found["needed"])) - found["present"] > found["free"]:
                raise survey.no_room(self.survey.folder, found["free"], size - found["present"])
            if copied or others:
                self._launch.screen.say(
                    f"{worker}: sending {counted(len(found['needed']), 'file')} ({size_text(size)})"
                )
            if copied:
                await self.machine.send(record.snapshot, f"{place}/{folder.PROJECT}", copied, follows_links=False)
            if others:
                self._check_unchanged(others)
                await self.machine.send(record.root, f"{place}/{folder.PROJECT}", others, follows_links=True)
                self._check_unchanged(others)
            await self.ask("seal", **known)

    def _check_paths(self, missing: list[str]) -> None:
        if required := [path for path in missing if path in self._launch.project.required]:
            raise MachineFailed(
                f"it lacks {some(required)}, which the command uses. Only relative paths within the project are "
                "sent, and --send LINK sends a link's target"
            )
        if missing:
            self.say(f"it lacks {some(missing)}, to which the project has links. --send LINK sends a link's target")

    def _check_unchanged(self, names: list[str]) -> None:
        if changed := self._launch.project.changed(self._launch.record.root, names):
            raise MachineFailed(f"{some(changed)} changed after the launch began, so it would train on other data")
