"""Prepares a worker's folder on its machine: the project's files, the script's environment and the setup command."""

from __future__ import annotations

from shlex import quote
from typing import Any

from anabranch._util.values import size_text
from anabranch.errors import ConnectionLost, MachineFailed
from anabranch.launch.hook.file_stamps import PROJECT
from anabranch.launch.ssh.machines import probe
from anabranch.launch.ssh.machines.machine_setup import Launch, MachineSetup
from anabranch.launch.ssh.plan import command, variables
from anabranch.launch.ssh.plan.project import counted, some
from anabranch.launch.ssh.remote.overlay import ENVIRONMENT

_KNOWN_THERE = {"files", "folders", "links", "required", "linked", "outputs", "outside_outputs", "unsent"}


class WorkerFolder:
    def __init__(self, launch: Launch, site: MachineSetup, worker: str) -> None:
        self.has_placeholders = False
        self._launch = launch
        self._site = site
        self._worker = worker

    @property
    def place(self) -> str:
        return self._site.place(self._worker)

    @property
    def project(self) -> str:
        return f"{self.place}/{PROJECT}"

    def mapped(self, text: str) -> str:
        return command.mapped(text, self._launch.project.root_names, self.project)

    def variables(self) -> dict[str, str]:
        """Return the variables that replace the machine's own."""
        settings = self._launch.plan.settings
        values = {name: value for name, value in settings.items() if name not in variables.MACHINES_CHOICE}
        return {name: self.mapped(value) for name, value in (values | self._launch.variables()).items()}

    def activation(self) -> str:
        """Return the shell code that precedes the script and the setup command."""
        lines = [f"cd {quote(self.project)} || exit 2", f". {quote(f'{self.place}/{ENVIRONMENT}')}/bin/activate"]
        for name, value in self._launch.plan.settings.items():
            if name in variables.MACHINES_CHOICE:
                lines.append(f'[ -n "${name}" ] || export {name}={quote(value)}')
        # An environment that a wrapper activates by itself has no overlay, so it needs these paths too.
        paths = [f"{self.project}/{path}".removesuffix("/.") for path in self._launch.plan.packages.paths]
        if paths:
            lines.append(f"export PYTHONPATH={quote(':'.join(paths))}${{PYTHONPATH:+:$PYTHONPATH}}")
        return "\n".join(lines)

    async def prepare(self) -> None:
        """Give the worker the project as it was when the launch began. A restarted worker keeps its own files."""
        plan = self._launch.plan
        site = self._site
        async with site.folders_lock:
            project = self._launch.project.model_dump(include=_KNOWN_THERE)
            if plan.sends_outputs:
                project["placeholders"] = []
            else:
                project["placeholders"] = self._launch.project.placeholders
            self.has_placeholders = bool(project["placeholders"])
            found = await site.ask(
                "prepare", place=self.place, launch=plan.id, project=project, keeps_downloads=plan.keeps_downloads
            )
            self._check_paths(found)
            await self._send(found)
            if not found["is_new"]:
                arrived = {name: project["files"][name] for name in (*found["needed"], *found["copied"])}
                await site.ask("amend", place=self.place, files=arrived, environment=self._environment())
                return
            if found["kept"]:
                kept = some([f"{name} ({size_text(size)})" for name, size in sorted(found["kept"].items())])
                self._say(f"it still has {kept} from an earlier launch. --fresh deletes such files")
            await site.ask("receive", place=self.place, project=project, environment=self._environment())
            if plan.setup:
                await self._run_setup(plan.setup)
            await site.ask("seal", place=self.place, launch=plan.id)

    def _say(self, text: str) -> None:
        self._launch.screen.say(f"{self._worker}: {text}")

    def _environment(self) -> dict[str, Any]:
        """Return the description for `remote/overlay.py`."""
        packages = self._launch.plan.packages
        return {
            "paths": self._site.installation.paths,
            "uv": self._site.installation.uv,
            "import_paths": packages.paths,
            "distributions": [one.model_dump() for one in packages.distributions],
            "environments": self._launch.project.environments,
        }

    def _check_paths(self, found: dict[str, Any]) -> None:
        missing = found["missing"]
        required = [path for path in missing if path in self._launch.project.required]
        if required:
            raise MachineFailed(
                f"it lacks {some(required)}, which the command uses. Only paths within the project are sent, and "
                "--send LINK sends a link's target"
            )
        if found["unwritable"]:
            raise MachineFailed(
                f"the script cannot write to {some(found['unwritable'])} there. Choose a folder within the project, "
                "whose files then come back"
            )
        if missing:
            self._say(f"it lacks {some(missing)}, to which the project has links. --send LINK sends a link's target")

    async def _send(self, found: dict[str, Any]) -> None:
        record = self._launch.record
        project = self._launch.project
        machine = self._site.machine
        names = found["needed"]
        size = project.size(names)
        if size - found["present"] > found["free"]:
            raise probe.no_room(self._site.survey.folder, found["free"], size - found["present"])
        if not names:
            return
        count = sum(not name.startswith(".git/") for name in names)
        subject = counted(count, "file") if count else "the git commit"
        self._say(f"sending {subject} ({size_text(size)})")

        async def arrived_bytes() -> int:
            free_kib = await machine.run(f"df -Pk {quote(self.project)} | awk 'NR == 2 {{ print $4 }}'")
            return int(found["free"]) - 1024 * int(free_kib.split()[-1])

        async with self._site.activity.transferring("sending", subject, size, arrived_bytes):
            copied = [name for name in names if name in project.copied]
            if copied:
                await machine.send(record.snapshot, self.project, copied, follows_links=False)
            others = [name for name in names if name not in project.copied]
            if others:
                self._check_unchanged(others)
                await machine.send(record.root, self.project, others, follows_links=True)
                self._check_unchanged(others)

    def _check_unchanged(self, names: list[str]) -> None:
        changed = self._launch.project.changed(self._launch.record.root, names)
        if changed:
            raise MachineFailed(f"{some(changed)} changed after the launch began, so it would train on other data")

    async def _run_setup(self, setup: str) -> None:
        site = self._site
        lines = [f"export {name}={quote(value)}" for name, value in self.variables().items()]
        lines += [
            self.activation(),
            f"shell=$(command -v bash || echo sh); $shell -ec {quote(self.mapped(setup))} >&2",
        ]
        self._say("running the setup command")
        try:
            with site.activity.doing("installing", "by the setup command"):
                await site.machine.run("\n".join(lines), on_error_line=site.activity.note)
        except ConnectionLost:
            raise
        except MachineFailed as error:
            log = site.store_log(error.details, "setup")
            reason = self._launch.hide_secrets(str(error)).rstrip(".")
            raise MachineFailed(f"the setup command has failed: {reason}. {log} has the details") from None
