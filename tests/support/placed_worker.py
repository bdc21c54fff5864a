"""One worker's folder, which the launcher's real code fills and checks within this process, without a connection."""

from __future__ import annotations

import asyncio
import io
import json
import os
import subprocess
import sys
import time
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

from anabranch.errors import MachineFailed
from anabranch.hook import marks
from anabranch.hook.options import LaunchOptions
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.display.activity import MachineActivity
from anabranch.launch.ssh.inputs import check, link_check, proposal, remedy, transfers
from anabranch.launch.ssh.inputs.supply import Supply
from anabranch.launch.ssh.launch_folder import LaunchFolder, LaunchRecord
from anabranch.launch.ssh.packaging import file_choice
from anabranch.launch.ssh.packaging.project_folders import ProjectFolders
from anabranch.launch.ssh.remote import finished_files, folder, store

ROOT = Path(__file__).parents[2]


class Worker:
    """`root` is the project, and `place` the worker's own folder. The tests replace `overlay.create`."""

    def __init__(self, root: Path, place: Path) -> None:
        self.root = root
        self.place = str(place)
        self.store = str(place.parent / "store")
        self.project = place / folder.PROJECT
        self.said = []
        self.machine = SimpleNamespace(
            name="gpu1",
            address="gpu1",
            store=self.store,
            connection_count=1,
            activity=MachineActivity(),
            notify=self.said.append,
            call_remote=self._call,
            worker_path=lambda _: self.place,
        )

    async def _call(self, action, module, **request):
        return json.loads(json.dumps(getattr(import_module(module), action)(**request)))

    def start(self, launch, *arguments, trust=False, sent=(), ignored=(), **fields) -> list[str]:
        """Return the files that cross the link. `fields` are those of the plan."""
        command = ["python", *arguments]
        inputs = proposal.propose(ProjectFolders(self.root), command, ["gpu1"], sent=sent, ignored=ignored)
        if trust:
            inputs.approve()
        project = file_choice.choose(self.root, command, sent, inputs=inputs)
        launch_folder = LaunchFolder(self.root / ".anabranch" / launch)
        launch_folder.remove("snapshot")
        project.copy_code(self.root, launch_folder.code_copy)
        plan = LaunchRecord(command=command, id=launch, began_ns=time.time_ns(), **fields)
        self.launch = LaunchContext(launch_folder, plan, project, None, self.root)
        supply = Supply(self.launch)
        manifest = asyncio.run(supply.manifest_for(self.machine))
        self.found = folder.prepare(self.place, self.store, manifest.fields, manifest.data)
        data = b"".join(transfers.stream_of(self.launch, self.found["needed"], self.found["bases"]))
        self.uploaded_bytes = len(data)
        store.receive(self.store, io.BytesIO(data), lambda _: None)
        self.placing = folder.receive(
            self.place, self.store, {}, supply.stale(self.found["doubtful"]), is_complete=True
        )
        return self.found["needed"]

    def refusal(self) -> str:
        """Return why the worker would not be started without a mount namespace, or ""."""
        try:
            asyncio.run(link_check.run(self.launch, self.machine, self.place, self.placing["links"]))
        except MachineFailed as error:
            return str(error)
        return ""

    def join(self) -> None:
        marks.note_join(self.place)

    def files(self) -> set[str]:
        return {str(path.relative_to(self.project)) for path in self.project.rglob("*") if path.is_file()}

    def written(self) -> dict[str, tuple[int, bool]]:
        """Return the size of each result, and whether it is from before the training."""
        files = finished_files.survey(self.place)["files"]
        return {name: (file["size"], file["is_early"]) for name, file in files.items()}

    def run(self, code: str, status: int = 0) -> str:
        """Run Python with the start-up hook in the worker's project, and return its output."""
        options = LaunchOptions(f"{self.place}/started", own_folder=self.place, has_placeholders=True)
        variables = options.environment("")
        variables["PYTHONPATH"] += f"{os.pathsep}{ROOT}"
        command = [sys.executable, "-c", f"import glob, os; from pathlib import Path\n{code}"]
        done = subprocess.run(command, cwd=self.project, env=variables, capture_output=True, text=True, timeout=200)
        assert (done.returncode, "sitecustomize" in done.stderr) == (status, False), done.stderr
        return done.stdout

    def problem(self) -> str:
        """Return the message with which the launch would stop, or ""."""
        findings = asyncio.run(check.look(self.launch, self.machine, "gpu1"))
        return "" if findings.is_as_alone else remedy.describe(self.launch, "gpu1", findings)
