"""Makes a cheap copy of a folder, in which the script of a brief run may write with any program.

Small files are copied. Large files and large folders become links, through which the script can only read
(`hook/brief/files.py`). The folders above it are repeated with links to their other entries, so `../data` works too.
"""

from __future__ import annotations

import os
from contextlib import suppress
from itertools import islice
from pathlib import Path

from anabranch.hook.file_stamps import copy_with_time, is_environment

MAX_FILE_BYTES = 4e6
MAX_BYTES = 256e6  # in all copied files
MAX_FOLDER_ENTRIES = 10_000
MAX_ENTRIES = 50_000


def copy(folder: Path, tree: Path) -> Path:
    """Return the copy, which has the folder's absolute path below `tree`."""
    target = tree / folder.relative_to(folder.anchor)
    target.mkdir(parents=True)
    for above, its_copy in zip(folder.parents, target.parents, strict=False):
        for entry in _entries(above):
            with suppress(FileExistsError):  # It leads to the folder itself.
                (its_copy / entry.name).symlink_to(entry.path)
    _LinkingFolderCopier(tree).fill(folder, target, is_top=True)
    return target


def _entries(folder: Path) -> list[os.DirEntry[str]]:
    """Files come first, so that the script itself is copied before any limit is reached."""
    with suppress(OSError):  # Such as `/home` on a cluster.
        return sorted(os.scandir(folder), key=lambda entry: entry.is_dir(follow_symlinks=False))
    return []


class _LinkingFolderCopier:
    """Copies a folder within a budget of bytes and entries, and links to the rest."""

    def __init__(self, tree: Path) -> None:
        self._tree = tree
        self._bytes_left = MAX_BYTES
        self._entries_left = MAX_ENTRIES

    def fill(self, folder: Path, target: Path, *, is_top: bool = False) -> None:
        """Only a folder at the top becomes a link, because `rglob` and `os.walk` would not enter a deeper one."""
        for entry in _entries(folder):
            source = Path(entry.path)
            place = target / entry.name
            if entry.is_symlink():
                place.symlink_to(os.readlink(source))
            elif entry.is_dir() and (not is_top or self._admits(source)):
                place.mkdir()
                self.fill(source, place)
            elif not self._copy_file(source, place):
                place.unlink(missing_ok=True)
                place.symlink_to(source)

    def _admits(self, folder: Path) -> bool:
        """Whether to repeat a folder's entries one by one."""
        if folder.name == ".git" or is_environment(folder) or self._tree.is_relative_to(folder):
            return False
        names = (name for _, folders, files in os.walk(folder) for name in (*folders, *files))
        count = len(list(islice(names, MAX_FOLDER_ENTRIES + 1)))
        if count > min(MAX_FOLDER_ENTRIES, self._entries_left):
            return False
        self._entries_left -= count
        return True

    def _copy_file(self, source: Path, place: Path) -> bool:
        with suppress(OSError):
            size = source.stat().st_size
            if source.is_file() and size <= min(MAX_FILE_BYTES, self._bytes_left):
                copy_with_time(source, place)
                self._bytes_left -= size
                return True
        return False
