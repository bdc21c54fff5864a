"""Workers whose saves a test makes one file at a time, with the real mirror and retrieval, in this process."""

from __future__ import annotations

import asyncio
import json
import shutil
import time
from contextlib import ExitStack, asynccontextmanager, nullcontext
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

from anabranch.hook import marks, save_tracker
from anabranch.launch.ssh import ending
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.holdings import MachineHolding
from anabranch.launch.ssh.launch_folder import LaunchFolder, LaunchRecord
from anabranch.launch.ssh.outputs import mirror
from anabranch.launch.ssh.outputs.retrieval import Retrieval
from anabranch.launch.ssh.packaging.project import Project
from anabranch.launch.ssh.remote import finished_files, folder, keeper


class Job:
    """The launching machine's side."""

    def __init__(self, tmp_path: Path, monkeypatch) -> None:
        self.root = tmp_path / "home"
        self.ours = self.root / ".anabranch/1"
        self.ours.mkdir(parents=True)
        self.lines = []
        self.on_read = lambda: None
        plan = LaunchRecord(command=["python"], id="1", began_ns=time.time_ns(), state="training")
        screen = SimpleNamespace(notify=self.lines.append)
        self.launch = LaunchContext(LaunchFolder(self.ours), plan, Project(), screen, tmp_path)
        self.machines = {}
        self.attach()
        monkeypatch.setattr(mirror, "_opened_group", self._opened_group)
        monkeypatch.setattr(finished_files, "STEP_WAIT_S", 0.0)
        monkeypatch.setattr(save_tracker, "STEP_INTERVAL_S", 0.0)
        monkeypatch.setattr(keeper, "end_previous", lambda _: None)
        monkeypatch.setattr("os.fsync", lambda _: None)

    @property
    def said(self) -> str:
        return "\n".join(self.lines)

    def attach(self) -> None:
        """Replace the launcher."""
        self.mirror = mirror.Mirror(self.launch)
        self.lines.clear()

    def look(self, *workers: SavingWorker) -> dict[str, str]:
        """Let the mirror take a round, and return the project's files."""
        for worker in workers:
            worker.inputs = SimpleNamespace(marks=marks.read(worker.place))
        self.mirror._note_round(asyncio.run(self.mirror._take_round(list(workers))))
        return self.files()

    def end(self, *finished: str) -> dict[str, str]:
        self.retrieval = Retrieval(self.launch, self.machines)
        asyncio.run(self.retrieval.run(finished, outside=False))
        ending.report(self.launch)
        return self.files()

    def files(self, kept_in: str = "") -> dict[str, str]:
        top = self.ours / kept_in if kept_in else self.root
        paths = [path for path in top.rglob("*") if path.is_file() and (kept_in or ".anabranch" not in path.parts)]
        return {str(path.relative_to(top)): path.read_text("latin1") for path in paths}

    @asynccontextmanager
    async def _opened_group(self, worker, request):
        async def read(count):
            self.on_read()
            return transfer.read(count)

        with ExitStack() as stack:
            transfer = finished_files.Transfer(worker.place, stack)
            yield transfer.pack(**request), read


class SavingWorker:
    """A running script, which also stands in for its machine and that one's shell."""

    is_connected = True
    is_local = False
    restarts = 0
    store = ""

    def __init__(self, job: Job, name: str) -> None:
        self.name = self.address = name
        self.machine = self.shell = self.activity = self
        self.place = str(job.root.with_name(name))
        self.project = Path(self.place, "project")
        self.project.mkdir(parents=True)
        Path(self.place, folder.SENT).write_text(json.dumps({"launch": "1"}))
        job.machines[name] = self
        job.launch.record.machines[name] = name
        job.launch.hold(MachineHolding(kind="files", machine=name, address=name, folder=name))
        self.start()

    def start(self) -> None:
        self.tick()
        marks.clear(self.place)
        self.mark(marks.RUNNING)
        marks.note_join(self.place)
        self.tracker = save_tracker.SaveTracker(self.place)
        self.step()

    def tick(self) -> None:
        """Wait until the file system's coarse clock has moved."""
        clock = Path(self.place, "clock")
        clock.touch()
        before_ns = clock.stat().st_mtime_ns
        while clock.stat().st_mtime_ns == before_ns:
            clock.touch()

    def mark(self, mark: str) -> None:
        self.tick()
        if mark == marks.CAUGHT_UP:
            marks.remove(self.place, marks.CATCHING_UP)
        else:
            marks.add(self.place, mark)
        self.tick()

    def step(self) -> None:
        self.tick()
        self.tracker.note_step()
        self.tick()

    def write(self, text: str, *names: str) -> None:
        for name in names:
            (self.project / name).parent.mkdir(parents=True, exist_ok=True)
            with self.tracker.writing(name, str(self.project / name)):
                (self.project / name).write_text(text, "latin1")

    def save(self, text: str, *names: str) -> None:
        self.write(text, *names)
        self.step()

    def exit(self, status: int) -> None:
        marks.remove(self.place, marks.RUNNING)
        Path(self.place, "state.json").write_text(json.dumps({"launch": "1", "end": {"status": status}}))

    # --- the machine --------------------------------------------------------------------------------------

    def worker_path(self, _) -> str:
        return self.place

    def notify(self, *_) -> None:
        pass

    def transferring(self, *_):
        return nullcontext()

    async def ensure_ready(self, **_) -> None:
        pass

    async def run(self, _) -> str:
        return "yes" if self.project.exists() else "no"

    async def call_remote(self, action, module, **request):
        return json.loads(json.dumps(getattr(import_module(module), action)(**request)))

    async def fetch(self, source, target, names, _) -> None:
        for name in names:
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(f"{source}/{name}", target / name)
