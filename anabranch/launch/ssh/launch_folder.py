"""A launch's folder, `.anabranch/N` in the project, which is private to its user.

It holds `launch.json` (a `LaunchPlan`), `project.json`, `logs/`, the `host/` if that runs here, and `results/` and
`replaced/` for files that could not stay in the project. Until the launch is finished, `snapshot/` has the code that
it runs. A launcher holds the `lock`, keeps `host-url` current, and reads the files in `requests/` that
`anabranch attach` leaves for it.
"""

from __future__ import annotations

import json
import os
import secrets
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Literal, TypeVar

from pydantic import BaseModel, ValidationError

from anabranch._util import locks
from anabranch.errors import UsageError
from anabranch.host.run_setup.run_directory import RunDirectory
from anabranch.launch.ssh.plan.packages import Packages
from anabranch.launch.ssh.plan.project import OURS, Project

M = TypeVar("M", bound=BaseModel)
#: A launch is `collecting` from its first finished worker until the files are here.
LaunchStage = Literal["starting", "training", "collecting", "finished"]
DEFAULT_REMOTE_DIR = "~/.anabranch"


class LaunchPlan(BaseModel):
    """What the user has asked for, and how far the launch has come. It is stored, so its fields keep their names."""

    format: Literal[1, 2] = 2
    command: list[str]
    subfolder: str = ""  # of the project, in which the command starts
    options: list[str] = []  # of each worker's `anabranch launch`
    machines: dict[str, str] = {}  # addresses, by the name that workers and folders get
    variables: dict[str, str | None] = {}  # A secret's value is not stored.
    settings: dict[str, str] = {}  # of Hugging Face and the trackers, which travel unasked
    withheld_logins: list[str] = []  # variables with which the user has logged in to those services here
    python: str = ""
    conda: str = ""  # the name or path of the machines' own environment
    setup: str = ""  # a command that runs in each worker's folder before the script
    at_end: str = ""  # a command that runs on each machine once the files are here
    per_gpu: bool = False  # even for a script that would use several
    per_machine: bool = False
    keeps_downloads: bool = True
    remote_dir: str = DEFAULT_REMOTE_DIR
    url: str = ""  # of the user's own host
    host_on: str = ""  # the machine of the launch's host, if it is not this one
    chooses_host: bool = False  # The user has named no place for the host, so the launcher sets `host_on`.
    is_detached: bool = False
    again: bool = False
    wait_s: float = 300.0
    packages: Packages = Packages()

    id: str = ""
    key: str = ""  # ANABRANCH_KEY, unless the user has one
    release: str = ""  # of Anabranch's files
    place: str = ""  # the folder below `projects` on the machines, which no other active launch has
    started: list[str] = []  # the machines on which a worker may run
    #: By machine, each worker's CUDA_VISIBLE_DEVICES. A launcher that attaches would find those GPUs busy.
    workers: dict[str, dict[str, str | None]] = {}
    sends_outputs: bool = False  # The script has read a placeholder.
    began_ns: int = 0  # by the clock of the project's file system
    state: LaunchStage = "starting"


class LaunchFolder:
    """Reads and writes the files of one launch."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.root = path.parents[1]
        self.snapshot = path / "snapshot" / "project"
        self.archive = path / "snapshot" / "anabranch.tar"
        self._lock: int | None = None

    def __str__(self) -> str:
        return str(self.path.relative_to(self.root))

    @classmethod
    def all_in(cls, root: Path) -> list[LaunchFolder]:
        """Return the project's launches, newest first."""
        folders = [file.parent for file in (root / OURS).glob("*/launch.json") if file.parent.name.isdecimal()]
        folders.sort(key=lambda folder: int(folder.name), reverse=True)
        return [cls(folder) for folder in folders]

    @classmethod
    def create(cls, root: Path) -> LaunchFolder:
        """Make the folder of the project's next launch, and lock it."""
        ours = RunDirectory(root / OURS)
        ours.write(".gitignore", "*")
        number = max((int(entry.name) for entry in ours.path.iterdir() if entry.name.isdecimal()), default=0)
        launch_folder = cls(ours.path / str(number + 1))
        launch_folder.path.mkdir()
        launch_folder.lock()
        return launch_folder

    def lock(self) -> bool:
        """Become this launch's launcher. Return False if another one is running."""
        descriptor = os.open(self.path / "lock", os.O_RDWR | os.O_CREAT, 0o600)
        if locks.take_if_there(descriptor, self.path):
            self._lock = descriptor
        else:
            os.close(descriptor)
        return self._lock is not None

    def unlock(self) -> None:
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def has_launcher(self) -> bool:
        """Whether another process holds the lock."""
        try:
            return not self.lock()
        finally:
            self.unlock()

    def is_active(self, plan: LaunchPlan) -> bool:
        """Whether its folders on the machines may hold running workers, or results that nobody has fetched."""
        return plan.state != "finished" and (plan.is_detached or plan.state == "collecting" or self.has_launcher())

    def plan(self) -> LaunchPlan:
        """Read the stored plan. Raises `UsageError` if it is damaged, or of a later release."""
        return self._read("launch.json", LaunchPlan)

    def project(self) -> Project:
        """Read the list of the project's files."""
        return self._read("project.json", Project)

    def _read(self, name: str, kind: type[M]) -> M:
        try:
            return kind.model_validate(json.loads((self.path / name).read_bytes()))
        except (OSError, ValueError, RecursionError) as error:
            if isinstance(error, ValidationError):
                reason = error.errors()[0]["msg"]
            else:
                reason = type(error).__name__
            raise UsageError(
                f"{self.path / name} cannot be read ({reason}). If no later release wrote it, delete {self}"
            ) from None

    def store(self, content: LaunchPlan | Project) -> None:
        """Write the plan or the list of the project's files, atomically."""
        if isinstance(content, LaunchPlan):
            name = "launch.json"
        else:
            name = "project.json"
        RunDirectory(self.path).write(name, json.dumps(content.model_dump(), default=sorted))

    def log(self, name: str) -> Path:
        """Return the path of a worker's or the host's log."""
        (self.path / "logs").mkdir(exist_ok=True)
        return self.path / "logs" / f"{name}.log"

    def ask(self, request: str) -> Path:
        """Leave a request for the launcher, which deletes the returned file once it has acted."""
        requests = RunDirectory(self.path / "requests")
        name = f"{secrets.token_hex(8)}.txt"
        requests.write(name, request)
        return requests.path / name

    def requests(self) -> Iterator[str]:
        """Yield the waiting requests. Each is deleted once the caller asks for the next."""
        for file in sorted((self.path / "requests").glob("*.txt")):
            with suppress(FileNotFoundError):
                yield file.read_text().strip()
                file.unlink()

    def remove(self, *folders: str) -> None:
        """Delete some of the launch's subfolders."""
        for folder in folders:
            shutil.rmtree(self.path / folder, ignore_errors=True)
