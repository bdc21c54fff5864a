"""Lists the files in a worker's folder, with stamps that show any change. It needs only the standard library."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from stat import S_ISDIR, S_ISLNK, S_ISREG

PROJECT = "project"  # the project's folder within a worker's own
_ENVIRONMENT_MARKS = ("pyvenv.cfg", "conda-meta")
_LARGE_FOLDER = 200
_scandir = os.scandir  # from before `file_wrappers.py` wraps it, since our own listings are not the script's


def stamp(status: os.stat_result) -> list[int]:
    """Return a file's size and times. That of the inode also shows an edit that has restored the other."""
    return [status.st_size, status.st_mtime_ns, status.st_ctime_ns]


def copy_with_time(source: str | Path, target: str | Path) -> None:
    """Unlike `shutil.copy2`, this also works on a volume that refuses modes."""
    shutil.copyfile(source, target)
    status = os.stat(source)
    os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))
    with suppress(OSError):
        shutil.copymode(source, target)


def is_environment(folder: str | Path) -> bool:
    """Whether a folder is a virtual environment or a conda environment."""
    return any(os.path.exists(os.path.join(folder, mark)) for mark in _ENVIRONMENT_MARKS)


def is_unchanged(status: os.stat_result, earlier: list[int] | None) -> bool:
    """Compare a worker's file with a stamp. The inode's time does not count, because each hard link changes it."""
    return earlier is not None and earlier[0] == status.st_size and earlier[1] == status.st_mtime_ns


def files_in(root: str | Path, project: str = "", since_ns: int = 0) -> Iterator[tuple[str, os.stat_result]]:
    """Yield files and links by their relative names. Compiled modules and environments are left out.

    The subfolder `project` and the folders above it are listed even if they are environments too. With `since_ns`,
    the files of a large folder that has got no new entry since that time are left out, which is much quicker.
    """
    prefixes = [""]
    for prefix in prefixes:
        try:
            entries = list(_scandir(f"{root}/{prefix}"))
            if len(entries) > _LARGE_FOLDER and os.lstat(f"{root}/{prefix}").st_ctime_ns < since_ns:
                entries = [entry for entry in entries if entry.is_dir(follow_symlinks=False)]
        except OSError:  # Another process of the script may have deleted it.
            continue
        if not f"{project}/".startswith(prefix) and any(entry.name in _ENVIRONMENT_MARKS for entry in entries):
            continue
        for entry in entries:
            try:
                status = entry.stat(follow_symlinks=False)
            except OSError:
                continue
            if S_ISREG(status.st_mode) or S_ISLNK(status.st_mode):
                yield prefix + entry.name, status
            elif S_ISDIR(status.st_mode) and entry.name != "__pycache__":
                prefixes.append(f"{prefix}{entry.name}/")


def unshare(path: str) -> None:
    """Replace a file by a copy if it has further hard links, so that writing it changes no other worker's."""
    try:
        status = os.lstat(path)
    except OSError, ValueError:  # The script gets its own error, if any.
        return
    if S_ISREG(status.st_mode) and status.st_nlink > 1:
        copy = os.path.join(os.path.dirname(path), f".anabranch-copy-{os.urandom(4).hex()}")
        copy_with_time(path, copy)
        os.replace(copy, path)
