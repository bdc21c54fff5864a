"""Finds room for fetched files on the disk on which they will stay, since the project's may be far smaller."""

from __future__ import annotations

import os
import secrets
import shutil
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from anabranch._util.values import size_text
from anabranch.launch.ssh.launch_folder import LaunchFolder
from anabranch.launch.ssh.packaging.project import OURS, Project

SPARE_BYTES = 200e6  # that a copy leaves free unless it is the last chance for it

_DISKS = "disks"  # in the launch's folder, with a link to its folder on each other disk


class NoRoomHere(OSError):
    """The local disk has no room for fetched files. As an `OSError`, it shares the handlers of a full disk."""

    def __init__(self, needed_bytes: float, free_bytes: float, folder: Path | None = None) -> None:
        disk = "this disk" if folder is None else f"the disk of {folder}"
        super().__init__(f"it needs {size_text(needed_bytes)}, and {disk} has {size_text(free_bytes)} free")


class Staging:
    """The temporary folders for fetched files: the subfolder `label` of the launch's folder on each one's disk."""

    def __init__(self, launch_folder: LaunchFolder, label: str) -> None:
        self._launch_folder = launch_folder
        self._label = label
        self._tops: dict[Path, Path] = {}

    def top_of(self, name: str) -> Path:
        """Return the folder in which a file waits, which is on the disk of its final place."""
        folder = (self._launch_folder.root / name).parent
        if folder not in self._tops:
            self._tops[folder] = _ours_near(self._launch_folder, folder) / self._label
        return self._tops[folder]

    def path_of(self, name: str) -> Path:
        return self.top_of(name) / Project.nested(name)

    def check_room(self, sizes: Mapping[str, int]) -> None:
        """Raise `NoRoomHere` unless each disk has room for its part of these files."""
        needed: Counter[Path] = Counter()
        for name, size in sizes.items():
            needed[self.top_of(name)] += size
        for top, size in needed.items():
            free = shutil.disk_usage(_existing(top)).free
            if size + SPARE_BYTES > free:
                raise NoRoomHere(size + SPARE_BYTES, free, _existing(top))

    def clear(self) -> None:
        self._launch_folder.remove(self._label)
        for link in (self._launch_folder.path / _DISKS).glob("*"):
            top = link.resolve() / self._label
            shutil.rmtree(top, ignore_errors=True)
            for folder in top.parents[: len(Path(self._label).parts) + 1]:
                with suppress(OSError):
                    folder.rmdir()


def _existing(path: Path) -> Path:
    return next(folder for folder in (path, *path.parents) if folder.is_dir())


def _disk_of(path: Path) -> int:
    return path.stat().st_dev


def _ours_near(launch_folder: LaunchFolder, folder: Path) -> Path:
    """Return the launch's folder on the disk of a result's folder. No launch sends a folder named as ours."""
    folder = _existing(folder)
    if _disk_of(folder) == _disk_of(launch_folder.path) or not os.access(folder, os.W_OK):
        return launch_folder.path
    link = launch_folder.path / _DISKS / str(_disk_of(folder))
    if not link.is_symlink():
        link.parent.mkdir(exist_ok=True)
        link.symlink_to(folder / OURS / f"launch-{secrets.token_hex(4)}")
    link.resolve().mkdir(mode=0o700, parents=True, exist_ok=True)
    return link.resolve()


def keep(launch_folder: LaunchFolder, source: Path, target: Path) -> None:
    """Move a file into the launch's folder. If it does not fit there, it stays on its disk, and gets a link."""
    target.parent.mkdir(parents=True, exist_ok=True)
    if target.is_symlink():  # `shutil.move` would follow one to a folder.
        target.unlink()
    place = target
    if source.lstat().st_size + SPARE_BYTES > shutil.disk_usage(target.parent).free:
        place = _ours_near(launch_folder, source.parent) / target.relative_to(launch_folder.path)
    if place != target:
        place.parent.mkdir(parents=True, exist_ok=True)
        target.unlink(missing_ok=True)
        target.symlink_to(place)
    shutil.move(source, place)
