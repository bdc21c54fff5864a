"""Lists and fetches the files that a worker's script has written."""

from __future__ import annotations

import asyncio
import math
import os
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from shlex import quote

from anabranch._util.values import count_text, size_text
from anabranch.errors import MachineFailed
from anabranch.hook import marks
from anabranch.hook.catch_up_files import STALE_SUFFIX
from anabranch.launch.ssh.connection.subprocesses import last_line
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.outputs.arrivals import FileVersion, versions_of
from anabranch.launch.ssh.packaging.command import paths_in
from anabranch.launch.ssh.remote import inventory
from anabranch.launch.ssh.room import NoRoomHere

SPARE_BYTES = 1e6  # of this machine's disk, for the launch's own record


@dataclass(frozen=True)
class Inventory:
    """The output files and outcome of a worker's script. `remote/inventory.py` sends these field names."""

    files: Mapping[str, FileVersion]
    outside: list[str]  # the absolute paths of the files outside the project
    borrowed: Mapping[str, list[str]]  # by another worker, the paths whose links lead into that one's tree
    has_joined: bool  # in any start of this launch
    has_succeeded: bool  # It has exited with 0, without being stopped.
    has_filled_disk: bool
    marks: list[str]
    discarded: Sequence[str] = ()  # the checkpoints that it has given up for later ones, whoever has saved them

    @property
    def has_results(self) -> bool:
        """Whether the script has run to its end, and its files may stand for the job."""
        is_unfinished = marks.JOINED in self.marks and marks.TRAINED not in self.marks
        return self.has_succeeded and not is_unfinished and marks.NOT_THE_WRITER not in self.marks

    @property
    def missing(self) -> set[str]:
        """The files that the script has written only while its worker caught up."""
        stale = [name.removesuffix(STALE_SUFFIX) for name in self.files if name.endswith(STALE_SUFFIX)]
        return set(stale) - self.files.keys()

    def rank(self) -> tuple[bool, bool, bool, bool, bool, bool, float]:
        """Return a key by which the worker with the most useful files comes first."""
        return (
            marks.NOT_THE_WRITER in self.marks,
            marks.TRAINED not in self.marks,
            not self.has_joined,
            marks.CATCHING_UP in self.marks,
            marks.MISSED_PAUSES in self.marks,
            marks.DECIDES not in self.marks,
            min((version.file.age_s for version in self.files.values()), default=math.inf),
        )


async def has_folder(machine: Machine, name: str) -> bool:
    """Whether a worker's or the host's folder exists. A wiped machine can say so without installing."""
    await machine.ensure_ready(installs=False)
    answer = await machine.shell.run(f"echo; [ -d {quote(machine.worker_path(name))} ] && echo yes || echo no")
    return last_line(answer) == "yes"


async def take_inventory(launch: LaunchContext, machine: Machine, worker: str) -> Inventory | None:
    """Return what a worker has written, or None if its folder of this launch is gone."""
    if not await has_folder(machine, worker):
        return None
    await machine.ensure_ready()
    record = launch.record
    named = list(launch.project.outside_outputs)
    if record.at_end:  # Most of these are inputs, and searching a large dataset takes time.
        named += [*outside_paths(launch), *launch.project.inputs.mentioned]
    answer = await machine.call_remote(
        "take",
        inventory.__name__,
        place=machine.worker_path(worker),
        launch=record.id,
        subfolder=record.subfolder,
        named_paths=named,
    )
    if answer is None:
        return None
    return Inventory(**answer | {"files": versions_of(worker, answer["files"])})


def outside_paths(launch: LaunchContext) -> list[str]:
    """Return the command's paths outside the project, apart from those of input files."""
    root = launch.folder.root
    start = root / launch.record.subfolder
    paths = []
    for path in paths_in(launch.record.command[1:]):
        if not path.startswith(("/", "../", "~/")) or path.startswith("//"):
            continue
        here = start / os.path.expanduser(path)
        if not here.resolve().is_relative_to(root) and not os.path.isfile(here):
            paths.append(path)
    return paths


async def fetch(
    machine: Machine, label: str, source: str, sizes: Mapping[str, int], target: Path, similar: Path | None = None
) -> None:
    """Copy files from the machine's folder `source` to `target`, and return once they are on the disk.

    `sizes` has the files' names, and `label` names their origin for the user. Raises `NoRoomHere` if they do not fit.
    `similar` is passed to `MachineShell.fetch`.
    """
    if not sizes:
        return
    size = sum(sizes.values())
    await asyncio.to_thread(target.mkdir, parents=True, exist_ok=True)

    async def arrived_bytes() -> int:
        return await asyncio.to_thread(lambda: sum(path.lstat().st_size for path in _files_below(target)))

    needed = size - await arrived_bytes() + SPARE_BYTES  # An interrupted transfer has left some.
    free = shutil.disk_usage(target).free
    if needed > free:
        raise NoRoomHere(needed, free, target)
    subject = count_text(len(sizes), "file")
    machine.notify(f"fetching {subject} ({size_text(size)})", label)
    try:
        async with machine.activity.transferring("fetching", subject, size, arrived_bytes):
            await machine.shell.fetch(source, target, sorted(sizes), similar)
    except MachineFailed as error:
        if error.is_disk_full:  # A fetch writes only here.
            raise NoRoomHere(needed, shutil.disk_usage(target).free, target) from None
        raise
    await asyncio.to_thread(_write_to_disk, target)


def _files_below(folder: Path) -> list[Path]:
    return [path for path in folder.rglob("*") if path.is_file() and not path.is_symlink()]


def _write_to_disk(folder: Path) -> None:
    """The machine's copy may be deleted next, so this one must survive a crash of this machine."""
    for path in _files_below(folder):
        with path.open("rb") as file:
            os.fsync(file.fileno())
