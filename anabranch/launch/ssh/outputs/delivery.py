"""Moves fetched files to their places, keeps what they must not destroy, and tells the user."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Literal

from anabranch._util.values import list_some
from anabranch.errors import UsageError
from anabranch.hook.file_layout import is_within
from anabranch.hook.file_stamps import copy_with_time, stamp
from anabranch.hook.machine_paths import is_weights
from anabranch.launch.ssh import room
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.outputs import arrivals, results, swap
from anabranch.launch.ssh.outputs.arrivals import ArrivalRecord, FileVersion
from anabranch.launch.ssh.packaging.project import MAX_COPIED_FILE_BYTES, Project
from anabranch.launch.ssh.remote.store import digest_of

#: Whether the files' script still runs, has ended before the job, or has the job's result.
Occasion = Literal["running", "ended", "final"]


class Delivery:
    """Moves a worker's fetched files into the user's project. After `run`, its lists say what became of each."""

    def __init__(self, launch: LaunchContext, offered: Mapping[str, FileVersion], fetched: room.Staging) -> None:
        self.moved: list[str] = []
        self.unchanged: list[str] = []  # They were here already, with that content.
        self.older: list[str] = []  # Later versions have arrived while these were on their way.
        self.edited: list[str] = []  # The user has changed them here.
        self.held_back: list[str] = []  # those, and the rest of their checkpoints
        self.links: list[str] = []  # that lead out of the project, and are left out
        self.replaced: list[str] = []  # Their earlier versions are in `replaced/`.
        self._launch = launch
        self._folder = launch.folder
        self._offered = offered
        self._fetched = fetched

    async def run(self, occasion: Occasion) -> None:
        """Nothing is awaited between the decision and the swap, because two deliveries may overlap."""
        outside = self._launch.project.outside
        self.links = [one for one in sorted(self._offered) if results.leaves(self._fetched.top_of(one), one, outside)]
        offered = {name: self._offered[name] for name in self._offered.keys() - self.links}
        await asyncio.to_thread(self._read, offered)
        swap.finish(self._folder)
        home = arrivals.at_home(self._folder, offered)
        choice = arrivals.choose(home, offered, is_final=occasion == "final")
        self.older = sorted(choice.older)
        self._sort(sorted(choice.due), home)
        record = ArrivalRecord.read(self._folder)
        placeholders = set(self._launch.project.placeholders)
        moves = [self._move_for(name, home.get(name), record, occasion, name in placeholders) for name in self.moved]
        for name in home.keys() & self.unchanged:  # It now belongs to a later save.
            if home[name].origin == offered[name].origin:
                offered[name].follows_deletion = home[name].follows_deletion
                record.versions[name] = offered[name]
        with suppress(UsageError):  # The swap reports a full disk.
            record.store(self._folder)
        if moves:
            swap.run(self._folder, moves, self._fetched)
        self.replaced = [move.name for move in moves if move.kept_in == results.REPLACED]
        for folder in sorted({move.kept_in for move in moves} - {"", results.REPLACED}):
            self._note_kept([move.name for move in moves if move.kept_in == folder], folder)

    def _read(self, offered: Mapping[str, FileVersion]) -> None:
        for name, version in offered.items():
            path = self._fetched.path_of(name)
            if not path.is_symlink():
                if not version.file.is_log:
                    results.restore_paths(path, self._launch.record.trees)
                version.digest = digest_of(path, path.stat().st_size)

    def _sort(self, names: list[str], home: Mapping[str, FileVersion]) -> None:
        """Sort the files into `unchanged`, `held_back` and `moved`.

        A file that the user has edited is held back. If it has weights, so is the rest of its checkpoint.
        """
        changed = set()
        rest = []
        for name in names:
            target = self._folder.root / name
            if results.are_equal(self._fetched.path_of(name), target):  # as after an interrupted delivery
                self.unchanged.append(name)
                continue
            rest.append(name)
            sent = self._launch.project.files.get(name)
            if name not in home and results.has_changed(target, sent, self._launch.record.began_ns):
                changed.add(name)
        self.edited = sorted(changed)
        blocked = {self._checkpoint_of(name) for name in changed if is_weights(name)}
        for name in rest:
            is_held = name in changed or self._checkpoint_of(name) in blocked
            (self.held_back if is_held else self.moved).append(name)

    def _checkpoint_of(self, name: str) -> tuple[str, int]:
        return os.path.dirname(name), self._offered[name].file.save_ns

    def _move_for(
        self, name: str, here: FileVersion | None, record: ArrivalRecord, occasion: Occasion, is_placeholder: bool
    ) -> swap.Move:
        """Plan the move of one file, and decide where the file that it replaces is kept."""
        version = self._offered[name]
        target = self._folder.root / name
        if not os.path.lexists(target):
            version.follows_deletion = True
            return swap.Move(name=name, version=version)
        move = swap.Move(name=name, version=version, earlier=stamp(target.lstat()))
        if here is None:  # The script alone might have appended to a file that it has not seen.
            was_seen = self._launch.project.files.get(name) == move.earlier and not is_placeholder and name[0] != "/"
            if not (was_seen and occasion == "final" and not version.file.has_gap):
                move.kept_in = results.REPLACED
        elif here.origin != version.origin:
            move.kept_in = record.folder_of(here.origin)
            version.follows_deletion = here.follows_deletion
            if version.file.has_gap and not here.file.has_gap:
                record.before_gap[name] = move.kept_in
        else:
            version.follows_deletion = here.follows_deletion
            if occasion == "ended":  # Not every format shows that a file is incomplete.
                move.kept_in = results.REPLACED
        return move

    def _note_kept(self, names: list[str], folder: str) -> None:
        """A kept checkpoint also needs the settings that it shares with the new one."""
        parents = {os.path.dirname(name) for name in names}
        for name in self.unchanged:
            if os.path.dirname(name) in parents and self._offered[name].file.size <= MAX_COPIED_FILE_BYTES:
                copy_with_time(self._folder.root / name, self._folder.path / folder / Project.nested(name))
        self._launch.screen.notify(
            f"the project now has {list_some(names)} from {self._offered[names[0]].worker}. The versions that had "
            f"arrived before are in {self._folder}/{folder}"
        )

    def conclude(self, present: Collection[str] = ()) -> None:
        """Keep the files that have got no place, and report. The `present` ones have arrived earlier."""
        notify = self._launch.screen.notify
        if self.moved or self.unchanged or present:
            notify(f"the script has written {list_some(_top_folders([*self.moved, *self.unchanged, *present]))}")
        if self.links:
            notify(f"links that lead to other places on the machine are left out: {list_some(self.links)}")
        if self.replaced:
            notify(f"the earlier versions of {list_some(_top_folders(self.replaced))} are in {self._folder}/replaced")
        keep_apart(self._launch, {name: self._offered[name] for name in self.older}, self._fetched)
        if self.held_back:
            set_aside(self._launch, self.held_back, self._fetched, "results")
            notify(
                f"{list_some(self.edited)} changed here during the job, and stays as it is. The script's version "
                f"of {list_some(self.held_back)} is in {self._folder}/results"
            )


def set_aside(launch: LaunchContext, names: Collection[str], fetched: room.Staging, folder: str) -> None:
    """Move fetched files to a folder within the launch's, apart from the links that lead to other places."""
    for name in [name for name in names if not results.leaves(fetched.top_of(name), name)]:
        room.keep(launch.folder, fetched.path_of(name), launch.folder.path / folder / Project.nested(name))


def keep_apart(launch: LaunchContext, offered: Mapping[str, FileVersion], fetched: room.Staging) -> None:
    """Keep the fetched files whose places belong to another worker's."""
    for origin in sorted({version.origin for version in offered.values()}):
        record = ArrivalRecord.read(launch.folder)
        folder = record.folder_of(origin)
        with suppress(UsageError):  # Moving the files needs no room.
            record.store(launch.folder)
        set_aside(launch, [name for name in offered if offered[name].origin == origin], fetched, folder)
        launch.screen.notify(f"the other files of {origin.worker} are in {launch.folder}/{folder}")


def extend_logs(launch: LaunchContext, offered: Mapping[str, FileVersion], fetched: room.Staging) -> None:
    """Append the fetched ends of logs. TensorBoard and `tail -f` keep such a file open, so it is not replaced."""
    record = ArrivalRecord.read(launch.folder)
    extended = []
    for name in launch.folder.untouched(offered):
        version = offered[name]
        path = launch.folder.root / name
        if path.stat().st_size + fetched.path_of(name).stat().st_size == version.file.size:
            _append(fetched.path_of(name), path, version)
            record.versions[name] = version
            extended.append(name)
    with suppress(UsageError):  # The disk is full, which the next swap reports.
        if extended:
            record.store(launch.folder)
            arrivals.note_delivered(launch.folder, extended)


def _append(end: Path, path: Path, version: FileVersion) -> None:
    with end.open("rb") as source, path.open("ab") as target:
        shutil.copyfileobj(source, target)
    os.utime(path, ns=(version.file.mtime_ns,) * 2)
    version.digest = digest_of(path, version.file.size)


def deleted_by(launch: LaunchContext, files: Mapping[str, FileVersion]) -> dict[str, FileVersion]:
    """Return the delivered files that a script has deleted, as to keep only a few checkpoints. It has these now."""
    origins = [version.origin for version in files.values() if not version.file.is_leftover]
    current = max(origins, default=None)
    home = arrivals.at_home(launch.folder)
    deleted = {name: version for name, version in home.items() if version.origin == current and name not in files}
    staying = {version.file.save_ns for version in deleted.values() if not version.follows_deletion}
    return {name: version for name, version in deleted.items() if version.file.save_ns not in staying}


def within(launch: LaunchContext, paths: Collection[str]) -> set[str]:
    """Return the delivered files at or below these paths, if they have replaced none of the user's."""
    home = arrivals.at_home(launch.folder)
    return {name for name, version in home.items() if version.follows_deletion and is_within(name, paths)}


def _top_folders(names: list[str]) -> list[str]:
    """Name a folder instead of its files."""
    parents = {os.path.dirname(name) for name in names} - {""}
    tops = {folder for folder in parents if not any(folder.startswith(f"{other}/") for other in parents)}
    return sorted([*(f"{folder}/" for folder in tops), *(name for name in names if "/" not in name)])
