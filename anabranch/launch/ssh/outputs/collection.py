"""Lists and fetches the files that a worker's script has written, and moves them to their place."""

from __future__ import annotations

import asyncio
import math
import os
import shutil
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from shlex import quote

from anabranch._util.values import size_text
from anabranch.errors import MachineFailed, UsageError
from anabranch.launch.hook import marks
from anabranch.launch.hook.catch_up_files import STALE_SUFFIX
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.launch_folder import LaunchFolder
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.machines.subprocesses import last_line
from anabranch.launch.ssh.outputs import results, returned
from anabranch.launch.ssh.outputs.room import NoRoomHere
from anabranch.launch.ssh.phrases import counted, list_some
from anabranch.launch.ssh.plan.command import paths_in
from anabranch.launch.ssh.remote import inventory, store

SPARE_BYTES = 1e6  # of this machine's disk, for the launch's own record


@dataclass(frozen=True)
class Inventory:
    """What a worker's script has left. `remote/inventory.py` sends the fields under these names."""

    files: Mapping[str, tuple[int, bool]]  # each one's size, and whether it is from before the training
    outside: list[str]  # the absolute paths of the files outside the project
    ages_s: Mapping[str, float]  # of the files in the project
    mtimes_ns: Mapping[str, int]
    has_joined: bool  # in any start of this launch
    has_succeeded: bool  # It has exited with 0, without being stopped.
    has_filled_disk: bool
    marks: list[str]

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

    def rank(self) -> tuple[bool, bool, bool, bool, bool, float]:
        """Return a key by which the worker with the most useful files comes first."""
        return (
            marks.NOT_THE_WRITER in self.marks,
            marks.TRAINED not in self.marks,
            not self.has_joined,
            marks.MISSED_PAUSES in self.marks,
            marks.DECIDES not in self.marks,
            min(self.ages_s.values(), default=math.inf),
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
    plan = launch.plan
    named = list(launch.project.outside_outputs)
    if plan.at_end:  # Most of these are inputs, and searching a large dataset takes time.
        named += [*outside_paths(launch), *launch.project.inputs.mentioned]
    answer = await machine.call_remote(
        "take",
        inventory.__name__,
        place=machine.worker_path(worker),
        launch=plan.id,
        subfolder=plan.subfolder,
        named_paths=named,
    )
    return None if answer is None else Inventory(**answer)


def outside_paths(launch: LaunchContext) -> list[str]:
    """Return the command's paths outside the project, apart from those of input files."""
    root = launch.folder.root
    start = root / launch.plan.subfolder
    paths = []
    for path in paths_in(launch.plan.command[1:]):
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
        raise NoRoomHere(needed, free)
    subject = counted(len(sizes), "file")
    machine.notify(f"fetching {subject} ({size_text(size)})", label)
    try:
        async with machine.activity.transferring("fetching", subject, size, arrived_bytes):
            await machine.shell.fetch(source, target, sorted(sizes), similar)
    except MachineFailed as error:
        if error.is_disk_full:  # A fetch writes only here.
            raise NoRoomHere(needed, shutil.disk_usage(target).free) from None
        raise
    await asyncio.to_thread(_write_to_disk, target)


def _files_below(folder: Path) -> list[Path]:
    return [path for path in folder.rglob("*") if path.is_file() and not path.is_symlink()]


def _write_to_disk(folder: Path) -> None:
    """The machine's copy may be deleted next, so this one must survive a crash of this machine."""
    for path in _files_below(folder):
        with path.open("rb") as file:
            os.fsync(file.fileno())


def mirrored(launch_folder: LaunchFolder, versions: Mapping[str, list[int]]) -> set[str]:
    """Return the files that are here already. `versions` has each one's size and time on its machine."""
    delivered = launch_folder.delivered()
    return launch_folder.untouched(name for name in versions if _is_same(delivered.get(name), versions[name]))


def _is_same(here: list[int] | None, there: list[int]) -> bool:
    return here is not None and here[0] == there[0] and store.is_same_time(here[1], there[1])


def deliver_early(
    launch: LaunchContext, names: list[str], continued: Collection[str], fetched: Path
) -> results.Delivery:
    """Move a running script's files to their places. Of the `continued` logs, only the new end was fetched."""
    root = launch.folder.root
    logs = launch.folder.untouched(continued)
    for name in logs:  # TensorBoard and `tail -f` keep such a file open, so it is not replaced.
        end = fetched / launch.project.nested(name)
        with end.open("rb") as source, (root / name).open("ab") as target:
            shutil.copyfileobj(source, target)
        os.utime(root / name, ns=(end.stat().st_mtime_ns,) * 2)
    _record(launch, logs)
    return _move(launch, [name for name in names if name not in continued], fetched, keeps_sent=True)


def _move(launch: LaunchContext, names: list[str], fetched: Path, **keeps: bool) -> results.Delivery:
    launch_folder = launch.folder
    delivery = results.move_into_project(
        names,
        fetched,
        launch_folder.root,
        launch.project,
        launch.plan.began_ns,
        launch_folder.path / "replaced",
        delivered=launch_folder.delivered(),
        **keeps,
    )
    _record(launch, set(delivery.moved) - set(delivery.unchanged))
    return delivery


def _record(launch: LaunchContext, arrived: Collection[str]) -> None:
    with suppress(UsageError):  # The disk is full. Without these lists, a later launch is only more careful.
        if arrived:
            launch.folder.add_delivered(arrived)
            returned.add(launch.folder.root, arrived)


def deliver(
    launch: LaunchContext, names: list[str], fetched: Path, *, is_final: bool, present: Collection[str] = ()
) -> bool:
    """Move fetched files to their places, and return whether all are there. The `present` ones were mirrored.

    Files that are not final may be incomplete, so every file that they replace is kept.
    """
    launch_folder = launch.folder
    notify = launch.screen.notify
    delivery = _move(launch, names, fetched, keeps_all=not is_final)
    if delivery.cut_short:
        results.move_aside(delivery.cut_short, fetched, launch_folder.path / "results")
        notify(f"{list_some(delivery.cut_short)} was only half written, and is in {launch_folder}/results")
    if delivery.moved or present:
        notify(f"the script has written {list_some(_top_folders([*delivery.moved, *present]))}")
    elif not names and is_final:
        notify("the script has written no file in the project folder")
    if delivery.links:
        notify(f"links that lead to other places on the machine are left out: {list_some(delivery.links)}")
    if delivery.replaced:
        notify(
            f"the earlier versions of {list_some(_top_folders(delivery.replaced))} are in {launch_folder}/replaced"
        )
    if delivery.held_back:
        results.move_aside(delivery.held_back, fetched, launch_folder.path / "results")
        notify(
            f"{list_some(delivery.held_back)} changed here during the job, and stays as it is. The script's version "
            f"is in {launch_folder}/results"
        )
    return not delivery.held_back


def _top_folders(names: list[str]) -> list[str]:
    """Name a folder instead of its files."""
    parents = {os.path.dirname(name) for name in names} - {""}
    tops = {folder for folder in parents if not any(folder.startswith(f"{other}/") for other in parents)}
    return sorted([*(f"{folder}/" for folder in tops), *(name for name in names if "/" not in name)])
