"""Lists the files in a worker's folder, with stamps that show any change. It needs only the standard library."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from stat import S_ISLNK, S_ISREG

PROJECT = "project"  # the project's folder within a worker's own
_ENVIRONMENT_MARKS = ("pyvenv.cfg", "conda-meta")


def stamp(status: os.stat_result) -> list[int]:
    """Return a file's size and times. That of the inode also shows an edit that has restored the other."""
    return [status.st_size, status.st_mtime_ns, status.st_ctime_ns]


def is_environment(folder: str | Path) -> bool:
    """Whether a folder is a virtual environment or one of conda."""
    return any(os.path.exists(os.path.join(folder, mark)) for mark in _ENVIRONMENT_MARKS)


def files_in(root: Path) -> Iterator[tuple[str, os.stat_result]]:
    """Yield files and links by their relative names. Environments and compiled modules are left out."""
    for folder, folders, files in os.walk(root):
        folders[:] = [name for name in folders if name != "__pycache__" and not is_environment(f"{folder}/{name}")]
        prefix = os.path.join(folder, "")[len(str(root)) + 1 :]
        for name in (*folders, *files):
            with suppress(FileNotFoundError):  # Another process of the script may have deleted it.
                status = os.lstat(f"{folder}/{name}")
                if S_ISREG(status.st_mode) or S_ISLNK(status.st_mode):
                    yield prefix + name, status
