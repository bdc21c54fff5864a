"""Prepares a worker's folder on its machine: the project's files, the script's environment and the setup command."""

from __future__ import annotations

from shlex import quote
from typing import Any

from anabranch._util.values import size_text
from anabranch.errors import ConnectionLost, MachineFailed
from anabranch.launch.hook.file_stamps import PROJECT
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.machines import probe
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.phrases import counted, list_some
from anabranch.launch.ssh.plan import command, variables
from anabranch.launch.ssh.remote.overlay import ENVIRONMENT

#: The fields of `Project` that `remote/folder.py` needs.
_SENT_FIELDS = {"files", "folders", "links", "required", "linked", "outputs", "unsent"}


class WorkerFolder:
    """One worker's folder on its machine. `RemoteWorker` calls `prepare` before each start of the script.

    The work there is done by `remote/folder.py`, which describes the order of its actions.
    """

    def __init__(self, launch: LaunchContext, machine: Machine, worker: str) -> None:
        self.has_placeholders = False
        self._launch = launch
        self._machine = machine
        self._worker = worker

    @property
    def path(self) -> str:
        """The worker's own folder, which holds the project, the overlay environment and the keeper's files."""
        return self._machine.worker_path(self._worker)

    @property
    def project(self) -> str:
        """The copy of the project. The script starts there, or in the launch's subfolder of it."""
        return f"{self.path}/{PROJECT}"

    def mapped(self, text: str) -> str:
        """Replace the project's absolute path on the launching machine by that of the copy."""
        return command.mapped(text, self._launch.project.root_names, self.project)

    def variables(self) -> dict[str, str]:
        """Return the variables that replace the machine's own."""
        settings = self._launch.plan.settings
        values = {name: value for name, value in settings.items() if name not in variables.MACHINES_CHOICE}
        return {name: self.mapped(value) for name, value in (values | self._launch.variables()).items()}

    def activation(self) -> str:
        """Return the shell code that precedes the script and the setup command."""
        start = f"{self.project}/{self._launch.plan.subfolder}".removesuffix("/")
        lines = [f"cd {quote(start)} || exit 2", f". {quote(f'{self.path}/{ENVIRONMENT}')}/bin/activate"]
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
        machine = self._machine
        async with machine.folders_lock:
            project = self._launch.project.model_dump(include=_SENT_FIELDS)
            project["outside_outputs"] = self._launch.project.outside_outputs_from_top()
            if plan.sends_outputs:
                project["placeholders"] = []
            else:
                project["placeholders"] = self._launch.project.placeholders
            self.has_placeholders = bool(project["placeholders"])
            inventory = await machine.call_remote(
                "prepare", place=self.path, launch=plan.id, project=project, keeps_downloads=plan.keeps_downloads
            )
            self._check_paths(inventory)
            await self._send(inventory)
            if not inventory["is_new"]:
                arrived = {name: project["files"][name] for name in (*inventory["needed"], *inventory["copied"])}
                await machine.call_remote("amend", place=self.path, files=arrived, environment=self._environment())
                return
            if inventory["kept"]:
                kept = list_some([f"{name} ({size_text(size)})" for name, size in sorted(inventory["kept"].items())])
                self._notify(f"it still has {kept} from an earlier launch. --fresh deletes such files")
            await machine.call_remote("receive", place=self.path, project=project, environment=self._environment())
            if plan.setup:
                await self._run_setup(plan.setup)
            await machine.call_remote("seal", place=self.path, launch=plan.id)

    def _notify(self, text: str) -> None:
        self._launch.screen.notify(f"{self._worker}: {text}")

    def _environment(self) -> dict[str, Any]:
        """Return the description for `remote/overlay.py`."""
        packages = self._launch.plan.packages
        return {
            "paths": self._machine.installation.paths,
            "uv": self._machine.installation.uv,
            "import_paths": packages.paths,
            "distributions": [distribution.model_dump() for distribution in packages.distributions],
            "environments": self._launch.project.environments,
        }

    def _check_paths(self, inventory: dict[str, Any]) -> None:
        """Fail early if the machine lacks a path outside the project that the script needs."""
        missing = inventory["missing"]
        required = [path for path in missing if path in self._launch.project.required]
        if required:
            raise MachineFailed(
                f"it lacks {list_some(required)}, which the command uses. Only paths within the project are sent, "
                "and --send LINK sends a link's target"
            )
        if inventory["unwritable"]:
            raise MachineFailed(
                f"the script cannot write to {list_some(inventory['unwritable'])} there. Choose a folder within "
                "the project, whose files then come back"
            )
        if missing:
            self._notify(
                f"it lacks {list_some(missing)}, to which the project has links. --send LINK sends a link's target"
            )

    async def _send(self, inventory: dict[str, Any]) -> None:
        """Upload the needed files: small ones from the launch's snapshot, and large ones from the project."""
        launch_folder = self._launch.folder
        project = self._launch.project
        shell = self._machine.shell
        names = inventory["needed"]
        size = project.size(names)
        if size - inventory["present"] > inventory["free"]:
            raise probe.no_room(self._machine.facts.folder, inventory["free"], size - inventory["present"])
        if not names:
            return
        count = len([name for name in names if not name.startswith(".git/")])
        subject = counted(count, "file") if count else "the git commit"
        self._notify(f"sending {subject} ({size_text(size)})")

        async def arrived_bytes() -> int:
            free_kib = await shell.run(f"df -Pk {quote(self.project)} | awk 'NR == 2 {{ print $4 }}'")
            return int(inventory["free"]) - 1024 * int(free_kib.split()[-1])

        async with self._machine.activity.transferring("sending", subject, size, arrived_bytes):
            copied = [name for name in names if name in project.copied]
            if copied:
                await shell.send(launch_folder.snapshot, self.project, copied, follows_links=False)
            others = [name for name in names if name not in project.copied]
            if others:
                self._check_unchanged(others)
                await shell.send(launch_folder.root, self.project, others, follows_links=True)
                self._check_unchanged(others)

    def _check_unchanged(self, names: list[str]) -> None:
        changed = self._launch.project.changed(self._launch.folder.root, names)
        if changed:
            raise MachineFailed(
                f"{list_some(changed)} changed after the launch began, so it would train on other data"
            )

    async def _run_setup(self, setup: str) -> None:
        machine = self._machine
        lines = [f"export {name}={quote(value)}" for name, value in self.variables().items()]
        lines += [
            self.activation(),
            f"shell=$(command -v bash || echo sh); $shell -ec {quote(self.mapped(setup))} >&2",
        ]
        self._notify("running the setup command")
        try:
            with machine.activity.doing("installing", "by the setup command"):
                await machine.shell.run("\n".join(lines), on_error_line=machine.activity.note)
        except ConnectionLost:
            raise
        except MachineFailed as error:
            log = machine.store_log(error.details, "setup")
            reason = self._launch.hide_secrets(str(error)).rstrip(".")
            raise MachineFailed(f"the setup command has failed: {reason}. {log} has the details") from None
