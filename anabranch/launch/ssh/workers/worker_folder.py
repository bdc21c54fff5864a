"""Prepares a worker's folder on its machine: the project's files, the script's environment and the setup command."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from shlex import quote
from typing import Any

from anabranch._util.values import count_text, list_some, size_text
from anabranch.errors import ConnectionLost, MachineFailed
from anabranch.hook.file_layout import DATASETS_FOLDER, TREE
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.inputs import link_check
from anabranch.launch.ssh.inputs.supply import Manifest, Supply
from anabranch.launch.ssh.machines import login, probe
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.packaging import command, variables
from anabranch.launch.ssh.phrases import option
from anabranch.launch.ssh.remote import placing, restart, view
from anabranch.launch.ssh.remote.overlay import ENVIRONMENT

MAX_FILLS = 3  # Another launch or its script may delete or change a file of the store while it is being used.


class WorkerFolder:
    """One worker's folder on its machine. `RemoteWorker` calls `prepare` before each start of the script.

    The work there is done by `remote/folder.py`, which describes the order of its actions.
    """

    def __init__(self, launch: LaunchContext, machine: Machine, worker: str, supply: Supply) -> None:
        self.has_placeholders = False
        self.has_own_files = False  # The script was last started among the files that it had written before.
        self._supply = supply
        self._placing: dict[str, Any] = {"project": "", "has_view": False, "shown": {}, "replaced": {}}
        self._launch = launch
        self._machine = machine
        self._worker = worker

    @property
    def path(self) -> str:
        """The worker's own folder, which holds the project, the overlay environment and the keeper's files."""
        return self._machine.worker_path(self._worker)

    @property
    def tree(self) -> str:
        """The folder below which the worker has the launching machine's paths."""
        return f"{self.path}/{TREE}"

    @property
    def project(self) -> str:
        """The copy of the project. The script starts there, or in the launch's subfolder of it."""
        return str(self._placing["project"])

    def mapped(self, text: str) -> str:
        """Replace those paths of the launching machine that do not work on this one."""
        text = command.mapped(text, self._launch.project.root_names, self.project)
        return placing.replaced(text, self._placing["replaced"])

    def in_view(self, script: str) -> str:
        """Return shell code that runs a script with the worker's view of the files, if it has one."""
        if not self._placing["has_view"]:
            return script
        return f"{self._machine.installation.command(view.__name__)} {quote(self.path)} {quote(script)}"

    def variables(self) -> dict[str, str]:
        """Return the variables that replace the machine's own, with the user's paths mapped to the worker's."""
        settings = self._launch.record.settings
        values = {name: value for name, value in settings.items() if name not in variables.MACHINES_CHOICE}
        return {name: self.mapped(value) for name, value in (values | self._launch.variables()).items()}

    def activation(self) -> str:
        """Return the shell code that precedes the script and the setup command."""
        start = f"{self.project}/{self._launch.record.subfolder}".removesuffix("/")
        lines = [f"cd {quote(start)} || exit 2", f". {quote(f'{self.path}/{ENVIRONMENT}')}/bin/activate"]
        for name, value in self._launch.record.settings.items():
            if name in variables.MACHINES_CHOICE:
                lines.append(f'[ -n "${name}" ] || export {name}={quote(value)}')
        if not (self._machine.shell.is_local or "HF_DATASETS_CACHE" in self._launch.record.variables):
            lines.append(login.own_datasets_cache(self._machine.worker_path(DATASETS_FOLDER)))
        # An environment that a wrapper activates by itself has no overlay, so it needs these paths too.
        paths = [f"{self.project}/{path}".removesuffix("/.") for path in self._launch.record.packages.paths]
        if paths:
            lines.append(f"export PYTHONPATH={quote(':'.join(paths))}${{PYTHONPATH:+:$PYTHONPATH}}")
        return "\n".join(lines)

    async def prepare(self, has_peer: Callable[[], bool]) -> None:
        """Give the worker the project as it was when the launch began. A restarted loop may keep its own files."""
        record = self._launch.record
        machine = self._machine
        async with machine.folders_lock:
            manifest = await self._supply.manifest_for(machine)
            self.has_placeholders = bool(manifest.fields["placeholders"])
            is_new = await self._fill(manifest)
            self._note_tree()
            await link_check.run(self._launch, machine, self.path, self._placing["links"])
            if not is_new:
                request = {"place": self.path, "store": machine.store, "has_peer": has_peer()}
                self.has_own_files = not await machine.call_remote("begin_afresh", restart.__name__, **request)
                return
            self._note_placing(manifest)
            if record.setup:
                await self._run_setup(record.setup)
                await machine.call_remote("seal", place=self.path, launch=record.id)

    async def _fill(self, manifest: Manifest) -> bool:
        """Fill the store and from it the tree, and return whether the folder is new to this launch."""
        machine = self._machine
        request: dict[str, Any] = {"place": self.path, "store": machine.store}
        for _ in range(MAX_FILLS):
            answer = await machine.call_remote(
                "prepare", **request, project=manifest.fields, data=manifest.small_data
            )
            if answer is None:
                answer = await machine.call_remote("prepare", **request, project=manifest.fields, data=manifest.data)
            self._check_paths(answer)
            if not answer["is_private"]:
                self._notify(
                    f"{machine.store} cannot be made private, so any other users of that disk can read your files. "
                    "--remote-dir chooses another disk"
                )
            stale = await asyncio.to_thread(self._supply.stale, answer["doubtful"])
            kept = [f"{top} ({size_text(size)})" for top, size in sorted(answer["kept"].items()) if top not in stale]
            if kept:
                self._notify(f"it still has {list_some(kept)} from an earlier launch. --fresh deletes such files")
            await self._fill_store(manifest, answer)
            placed = await machine.call_remote(
                "receive",
                **request,
                environment=self._environment(),
                stale=stale,
                is_complete=not self._launch.record.setup,
            )
            if placed is not None:
                self._placing = placed
                return bool(answer["is_new"])
        raise MachineFailed(
            f"the files in {machine.store} do not keep their sizes and times. Choose another folder with --remote-dir"
        )

    def _notify(self, text: str) -> None:
        self._launch.screen.notify(f"{self._worker}: {text}")

    def _environment(self) -> dict[str, Any]:
        """Return the description for `remote/overlay.py`."""
        packages = self._launch.record.packages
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
            sending = option("--send", map(self._launch.project.as_typed, required))
            raise MachineFailed(
                f"it lacks {list_some(required)}, which the command uses. --trust approves the paths that were "
                f"proposed above, and `{sending}` sends only this"
            )
        if inventory["unwritable"]:
            raise MachineFailed(
                f"the script cannot write to {list_some(inventory['unwritable'])} there. If that path was proposed "
                "above, --trust approves it, and its files come back. Otherwise choose a folder within the project"
            )
        if missing:
            self._notify(
                f"it lacks {list_some(missing)}, to which the project has links. --send LINK sends a link's target"
            )

    async def _fill_store(self, manifest: Manifest, answer: dict[str, Any]) -> None:
        names = answer["needed"]
        if not manifest.sendable.issuperset(names):
            raise MachineFailed("it asks for a file that this launch does not send")
        if answer["size"] > answer["free"]:
            raise probe.no_room(self._machine.info.folder, answer["free"], answer["size"])
        count = len([name for name in names if not name.startswith(".git/")])
        subject = count_text(count, "file") if count else "the git commit"
        if names:
            self._notify(f"sending {subject} ({size_text(self._launch.project.size(names))})")
        await self._supply.distribution.fill(
            self._machine, self.path, manifest.sendable, names, answer["bases"], subject
        )

    def _note_tree(self) -> None:
        """Without a view, the script sees its tree's own paths, and may store them in its results."""
        record = self._launch.record
        if self.project.startswith(self.tree) and self.tree not in record.trees:
            record.trees.append(self.tree)
            self._launch.store_record()

    def _note_placing(self, manifest: Manifest) -> None:
        if self._placing["has_view"] or not manifest.fields["outside"]:
            return
        self._notify(
            "it allows no mount namespace, so the paths outside the project are linked where that is possible, and "
            "replaced in the command, the variables and its copies of the settings"
        )

    async def remove_links(self) -> None:
        """Call this once no script of the machine runs any more."""
        was_placed_by_another = not self.project and bool(self._launch.project.outside)  # before `attach`
        has_links = was_placed_by_another or (self._placing["shown"] and not self._placing["has_view"])
        if has_links and self._machine.shell.is_connected and self.tree in self._launch.record.trees:
            with suppress(MachineFailed):  # The project's next launch there removes them otherwise.
                await self._machine.call_remote("remove_links", place=self.path)

    async def _run_setup(self, setup: str) -> None:
        machine = self._machine
        lines = [f"export {name}={quote(value)}" for name, value in self.variables().items()]
        running = f"shell=$(command -v bash || echo sh); $shell -ec {quote(self.mapped(setup))} >&2"
        lines.append(self.in_view(f"{self.activation()}\n{running}"))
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
