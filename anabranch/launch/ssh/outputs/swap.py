"""Puts a group of fetched files into their places, all or none, even if the launcher is killed meanwhile.

1. Each new file gets a hidden name beside its place. Between two disks, that takes long and may fail.
2. `swap.json` in the launch's folder says that the swap is decided.
3. All earlier files get hidden names, and only then do the new ones take their places. So versions never mix.
4. The new files are recorded, and the earlier ones are kept or deleted.

`finish` takes the last two steps, or undoes the first. Each launcher calls it before it looks at the project.
"""

from __future__ import annotations

import errno
import json
import os
import secrets
import shutil
from contextlib import suppress
from pathlib import Path

from pydantic import BaseModel, Field

from anabranch.errors import UsageError
from anabranch.hook.file_stamps import is_unchanged
from anabranch.host.run_setup.run_directory import RunDirectory
from anabranch.launch.ssh import room
from anabranch.launch.ssh.launch_folder import LaunchFolder
from anabranch.launch.ssh.outputs import arrivals, results
from anabranch.launch.ssh.outputs.arrivals import ArrivalRecord, FileVersion
from anabranch.launch.ssh.packaging.project import OURS, Project

_FILE = "swap.json"


class Move(BaseModel):
    """The planned move of one fetched file into its place, and of the file that it replaces."""

    name: str
    version: FileVersion
    earlier: list[int] | None = None  # the stamp of the file that has its place
    kept_in: str = ""  # the folder, within the launch's, to which that one goes
    token: str = Field(default_factory=lambda: secrets.token_hex(6))

    def hidden(self, root: Path, role: str) -> Path:
        return (root / self.name).with_name(f"{OURS}-{role}-{self.token}")


class _Swap(BaseModel):
    """The journal of an atomic swap of files. It is stored, so its fields and its moves' keep their names."""

    moves: list[Move]
    new_folders: list[str]
    is_decided: bool = False


def run(launch_folder: LaunchFolder, moves: list[Move], fetched: room.Staging) -> None:
    """Raises `OSError` if the files cannot be placed."""
    root = launch_folder.root
    folders = {folder for move in moves for folder in (root / move.name).parents}
    swap = _Swap(moves=moves, new_folders=sorted(str(folder) for folder in folders if not folder.exists()))
    try:
        _store(launch_folder, swap)
        for move in moves:
            (root / move.name).parent.mkdir(parents=True, exist_ok=True)
            shutil.move(fetched.path_of(move.name), move.hidden(root, "new"))
        swap.is_decided = True
        _store(launch_folder, swap)
    except OSError:
        finish(launch_folder)
        raise
    finish(launch_folder)


def _store(launch_folder: LaunchFolder, swap: _Swap) -> None:
    try:
        RunDirectory(launch_folder.path).write(_FILE, json.dumps(swap.model_dump()))
    except UsageError:
        raise OSError(errno.ENOSPC, f"{launch_folder} cannot be written") from None


def is_pending(launch_folder: LaunchFolder) -> bool:
    return (launch_folder.path / _FILE).exists()


def finish(launch_folder: LaunchFolder) -> None:
    """Complete or undo the launch's swap, if it has one. The caller holds the folder's lock."""
    if not is_pending(launch_folder):
        return
    swap = _Swap.model_validate(json.loads((launch_folder.path / _FILE).read_bytes()))
    if swap.is_decided:
        _exchange(launch_folder.root, swap.moves)
        _dispose(launch_folder, swap.moves)
        _record(launch_folder, swap.moves)
    else:
        for move in swap.moves:
            move.hidden(launch_folder.root, "new").unlink(missing_ok=True)
        for folder in reversed(swap.new_folders):
            with suppress(OSError):
                os.rmdir(folder)
    (launch_folder.path / _FILE).unlink()


def _exchange(root: Path, moves: list[Move]) -> None:
    waiting = [move for move in moves if os.path.lexists(move.hidden(root, "new"))]
    for move in waiting:
        target = root / move.name
        if os.path.lexists(target):
            is_plain_update = len(moves) == 1 and not move.kept_in and is_unchanged(target.lstat(), move.earlier)
            if not is_plain_update:  # That one needs no moment without a file.
                target.replace(move.hidden(root, "old"))
    for move in waiting:
        move.hidden(root, "new").replace(root / move.name)


def _dispose(launch_folder: LaunchFolder, moves: list[Move]) -> None:
    for move in moves:
        old = move.hidden(launch_folder.root, "old")
        if not os.path.lexists(old):
            continue
        is_expected = is_unchanged(old.lstat(), move.earlier)  # The user may have worked since a launcher's death.
        folder = move.kept_in if is_expected else results.REPLACED
        target = launch_folder.path / folder / Project.nested(move.name)
        if folder:
            room.keep(launch_folder, old, results.free_name(target) if folder == results.REPLACED else target)
        else:
            old.unlink()


def _record(launch_folder: LaunchFolder, moves: list[Move]) -> None:
    """Record the moved files as delivered, apart from any that were edited since."""
    decided_ns = (launch_folder.path / _FILE).stat().st_mtime_ns
    record = ArrivalRecord.read(launch_folder)
    names = []
    for move in moves:
        with suppress(FileNotFoundError):
            if (launch_folder.root / move.name).lstat().st_mtime_ns <= max(decided_ns, move.version.file.mtime_ns):
                record.versions[move.name] = move.version
                names.append(move.name)
    try:
        record.store(launch_folder)
        arrivals.note_delivered(launch_folder, names)
    except UsageError:
        raise OSError(errno.ENOSPC, f"{launch_folder} cannot be written") from None
