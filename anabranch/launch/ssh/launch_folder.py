"""A launch's folder, `.anabranch/N` in the project, which is private to its user.

It holds `launch.json` (a `LaunchRecord`), `project.json`, `logs/`, and the `host/` or a copy of its checkpoints.
Until the launch is finished, `snapshot/` has the code that it runs. A launcher holds the `lock`, keeps `host-url`
current, and reads the files in `requests/` that `anabranch attach` leaves for it.

Fetched files arrive in `incoming/` or `mirror/`, and `delivered.json` lists those that have gone on to their places.
The others stay in `results/`, `others/`, `incomplete/` or `outside/`, and `replaced/` has the local files that made
way for them. `outputs/` keeps `arrivals.json`, `swap.json` and `disks/` here.
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Literal

from pydantic import BaseModel, Field, ValidationError

from anabranch._util.system import locks
from anabranch.errors import UsageError
from anabranch.hook.file_stamps import stamp
from anabranch.host.run_setup.run_directory import RunDirectory
from anabranch.launch.ssh.holdings import HOST_FOLDER, MachineHolding, host_folder
from anabranch.launch.ssh.packaging.packages import Packages
from anabranch.launch.ssh.packaging.project import OURS, Project

#: A launch is `collecting` from its first finished worker until the files are here.
LaunchStage = Literal["starting", "training", "collecting", "finished"]
FORMAT: Final = 5  # of `launch.json`
DEFAULT_REMOTE_DIR = "~/.anabranch"
ESTIMATE = "0"  # the number of the folder of `launch --estimate`, here and on the machines. No launch gets it.
MOVED_HOST = "moved"  # This file exists in `host/` once the host has moved.
AWAY_S = 12 * 3600.0  # for which the machines wait for a launcher that they need. It covers a night.

_DELIVERED = "delivered.json"


class LaunchRecord(BaseModel):
    """A launch's options and progress, as in `launch.json`. It is stored, so its fields keep their names."""

    format: Literal[1, 2, 3, 4, 5] = FORMAT  # Only `migrate` sees an earlier one.
    command: list[str]
    subfolder: str = ""  # of the project, in which the command starts
    options: list[str] = []  # of each worker's `anabranch launch`
    machines: dict[str, str] = {}  # addresses, by the name that workers and folders get
    variables: dict[str, str | None] = {}  # A secret's value is not stored.
    settings: dict[str, str] = {}  # of Hugging Face and the trackers, which travel unasked
    withheld_logins: list[str] = []  # variables with which the user has logged in to those services here
    unsent_variables: list[str] = []  # that are set here, and stop the launch if the script asks for one in vain
    sent_paths: list[str] = []  # those of --send, as absolute paths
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
    preferred_host: str = ""  # the machine that a recent launch has chosen for its host, by measuring the links
    links_measured_at: float = 0.0  # the Unix time of the measurement behind that choice
    is_detached: bool = False
    again: bool = False
    wait_s: float = AWAY_S  # for which the launcher tries to reach a lost machine
    packages: Packages = Packages()
    are_packages_comparable: bool = True  # Otherwise only the host notices if they change, through the script.

    id: str = ""
    key: str = ""  # ANABRANCH_KEY, unless the user has one
    release: str = ""  # the digest of Anabranch's files
    place: str = ""  # the folder below `projects` on the machines, which no other active launch has
    started: list[str] = []  # the machines on which a worker may run
    #: By machine, each worker's CUDA_VISIBLE_DEVICES. A launcher that attaches would find those GPUs busy.
    workers: dict[str, dict[str, str | None]] = {}
    sent_outputs: list[list[str]] = []  # the earlier outputs that were added each time the script read a placeholder
    sends_outputs: bool = False  # All of them are sent by now.
    missing_inputs: str = ""  # the message with which `inputs/check.py` has stopped the job
    trees: list[str] = []  # the workers' trees whose own paths the script has seen, and may have saved
    began_ns: int = 0  # by the clock of the project's file system
    state: LaunchStage = "starting"

    removed: list[str] = []  # the machines that `attach --remove` has taken out
    cleaned: list[str] = []  # those from which `attach --delete-data` has deleted everything
    host_number: int = 0  # of the host that has the job. Each attempt to move it takes the next one.
    last_host_number: int = 0
    is_host_moving: bool = False
    host_address: dict[str, Any] = {}  # at which another machine has reached it, for `remote/folder.py`'s `reach`
    worker_hosts: dict[str, int] = {}  # by worker, the number of the host whose URL its script has

    holdings: list[MachineHolding] = []
    #: Such a script continues only from its own checkpoints. The alias is the name in `launch.json`.
    is_unchanged_loop: bool = Field(default=False, alias="is_sliced")
    is_trained: bool = False  # The host has had the job's final model.
    has_script_failed: bool = False
    exit_status: int | None = None  # once it has finished or failed, and not if it was interrupted
    keeps_host_model: bool = False  # although it is finished, because its results may lack the model
    ended: list[str] = []  # the addresses of the machines on which `at_end` has run
    is_given_up: bool = False  # Its command has since started anew.
    is_passed_over: bool = False  # The user has started a later launch with --again, despite its holdings.
    spared_launch: str = ""  # the id of the interrupted launch before it, whose host's folder stays on its machine

    @property
    def is_estimate(self) -> bool:
        return "--estimate" in self.options

    @property
    def place_on_machines(self) -> str:
        """The launch's folder on each machine, as the user would write it."""
        return f"{self.remote_dir.rstrip('/')}/projects/{self.place}"

    @property
    def machines_with_data(self) -> list[str]:
        """The machines that may still have the project."""
        used = {*self.workers, *self.started, *self.removed, self.host_on}
        return [name for name in self.machines if name in used and name not in self.cleaned]

    @property
    def host_folder(self) -> str:
        return host_folder(self.host_number)

    @property
    def away_s(self) -> float:
        """The time for which a script that needs the launcher waits for it."""
        return max(self.wait_s, AWAY_S)

    @property
    def holds_its_place(self) -> bool:
        """Whether that folder has anything on any machine that the user lacks."""
        return any(holding.is_in_launch_place for holding in self.holdings)

    @property
    def can_continue(self) -> bool:
        """Whether the launch's own host holds a job with which the same command can go on."""
        return self.state == "training" and not (self.url or self.is_unchanged_loop or self.missing_inputs)


class LaunchFolder:
    """The project's folder `.anabranch/N`, which holds one launch's record, logs and lock."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.root = path.parents[1]
        self.code_copy = path / "snapshot" / "project"
        self.archive = path / "snapshot" / "anabranch.tar"
        self._lock: int | None = None

    def __str__(self) -> str:
        return str(self.shown(self.path))

    def shown(self, path: Path) -> Path:
        """Return a path as seen from the current folder if that is in the project, and otherwise from the project."""
        here = Path.cwd()
        return Path(os.path.relpath(path, here if here.is_relative_to(self.root) else self.root))

    @classmethod
    def all_in(cls, root: Path) -> list[LaunchFolder]:
        """Return the project's launches, newest first."""
        folders = [file.parent for file in (root / OURS).glob("*/launch.json") if file.parent.name.isdecimal()]
        folders.sort(key=lambda folder: int(folder.name), reverse=True)
        return [cls(folder) for folder in folders]

    @classmethod
    def all_around(cls, folder: Path) -> list[LaunchFolder]:
        """Return the launches of the project that contains a folder, newest first.

        A command in a subfolder of a repository has its launches at the top.
        """
        launches = cls.all_in(folder)
        tops = [above for above in (folder, *folder.parents) if (above / ".git").exists()]
        if tops and tops[0] not in (folder, Path.home()):
            launches += cls.all_in(tops[0])
            launches.sort(key=lambda launch: (launch.path / "launch.json").stat().st_mtime_ns, reverse=True)
            launches.sort(key=lambda launch: launch.path.name == ESTIMATE)
        return launches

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

    @classmethod
    def create_for_estimate(cls, root: Path) -> LaunchFolder:
        """Like `create`, in place of the last estimate's folder."""
        ours = RunDirectory(root / OURS)
        ours.write(".gitignore", "*")
        launch_folder = cls(ours.path / ESTIMATE)
        if launch_folder.path.exists() and launch_folder.has_launcher():
            raise UsageError("another estimate of this project is running: wait for its end")
        launch_folder.remove(".")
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

    def is_running(self, record: LaunchRecord) -> bool:
        """Whether it has a launcher, or workers that need none."""
        return record.state != "finished" and (record.is_detached or self.has_launcher())

    def has_moved_host(self) -> bool:
        """Whether its host has left the machine on which the launch began."""
        return (self.path / "host" / MOVED_HOST).exists()

    def record(self) -> LaunchRecord:
        """Read the stored record. Raises `UsageError` if it is damaged, or of a later release."""
        return migrate(self._read("launch.json", LaunchRecord), self)

    def project(self) -> Project:
        """Read the list of the project's files."""
        return self._read("project.json", Project)

    def _read[M: BaseModel](self, name: str, kind: type[M]) -> M:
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

    def store(self, content: LaunchRecord | Project) -> None:
        """Write the record or the list of the project's files, atomically."""
        if isinstance(content, LaunchRecord):
            name = "launch.json"
        else:
            name = "project.json"
        try:
            RunDirectory(self.path).write(name, json.dumps(content.model_dump(by_alias=True), default=sorted))
        except UsageError as error:  # Its advice is for `anabranch up`.
            reason = getattr(error.__context__, "strerror", "")
            raise UsageError(f"{self} cannot be written on this machine ({reason}): make room there") from None

    def delivered(self) -> dict[str, list[int]]:
        """Return the stamps of the files that this launch has put into the project."""
        with suppress(OSError, ValueError, TypeError):
            return dict(json.loads((self.path / _DELIVERED).read_bytes()))
        return {}

    def untouched(self, names: Iterable[str]) -> set[str]:
        """Return those of the files that are still as this launch has delivered them."""
        delivered = self.delivered()
        found = set()
        for name in delivered.keys() & names:
            with suppress(OSError):
                if stamp((self.root / name).lstat()) == delivered[name]:
                    found.add(name)
        return found

    def add_delivered(self, names: Iterable[str]) -> None:
        """Record that these files have just arrived, so that their later versions may replace them."""
        stamps = {name: stamp((self.root / name).lstat()) for name in names}
        RunDirectory(self.path).write(_DELIVERED, json.dumps(self.delivered() | stamps))

    def log(self, name: str) -> Path:
        """Return the path of a worker's or the host's log."""
        (self.path / "logs").mkdir(exist_ok=True)
        return self.path / "logs" / f"{name}.log"

    def remove(self, *folders: str) -> None:
        """Delete some of the launch's subfolders."""
        for folder in folders:
            shutil.rmtree(self.path / folder, ignore_errors=True)


def migrate(record: LaunchRecord, launch_folder: LaunchFolder) -> LaunchRecord:
    """Bring a record that was read from this folder to the present format. The file stays as it is.

    Formats 4 and 5 have only added fields, whose defaults suit an earlier launch.
    """
    if record.format < 2:  # It lists the same packages in other files.
        record.are_packages_comparable = False
    if record.format < 3:
        # The next launch has replaced such a one, and has got its folders on the machines unless they were in use.
        is_replaced = LaunchFolder.all_in(launch_folder.root)[0].path != launch_folder.path
        record.is_given_up |= is_replaced
        has_folders = record.state == "collecting" or (
            record.state == "training" and (record.is_detached or not is_replaced)
        )
        if has_folders and "holdings" not in record.model_fields_set:
            record.is_unchanged_loop = any(option.startswith("--loss") for option in record.options)
            record.is_trained = record.state == "collecting"
            record.holdings = _possible_holdings(record)
    record.format = FORMAT
    return record


def _possible_holdings(record: LaunchRecord) -> list[MachineHolding]:
    """List everything that a launch may have left on its machines."""
    holdings = []
    for name, address in record.machines.items():
        workers = record.workers.get(name, [name]) if name in record.started else []
        holdings += [MachineHolding(kind="files", machine=name, address=address, folder=one) for one in workers]
        if name == record.host_on:
            holdings.append(MachineHolding(kind="host", machine=name, address=address, folder=HOST_FOLDER))
    return holdings
