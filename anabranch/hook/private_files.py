"""Keeps the files of several workers apart, although they all run in the user's own folder.

`launch/local/per_gpu.py` needs this on Windows, which has no mount namespaces. The *first* worker uses the user's
files as the script does alone. Each *further* worker reads them too, but writes into its own folder:

    the script's path        the further worker's file
    out\\last.pt              OWN_FOLDER\\project\\out\\last.pt
    D:\\loras\\last.pt         OWN_FOLDER\\outside\\D\\loras\\last.pt

It does not see what the first worker has created, so that it chooses the same names and never resumes from those.
Caches and temporary folders stay shared. `private_wrappers.py` applies these rules to Python's functions. This module
runs at the start of Python, so it needs only the standard library.
"""

from __future__ import annotations

import io
import json
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from anabranch._util.system import locks
from anabranch.hook.file_stamps import PROJECT

_OUTSIDE = "outside"
_NETWORK = "UNC"
_CACHE_NAMES = (".cache", ".locks", "__pycache__", "site-packages")
_HUB_PREFIXES = ("models--", "datasets--")
_CACHE_VARIABLES = (
    "HF_HOME",
    "HF_HUB_CACHE",
    "HF_DATASETS_CACHE",
    "TORCH_HOME",
    "TORCH_EXTENSIONS_DIR",
    "TORCHINDUCTOR_CACHE_DIR",
    "TRITON_CACHE_DIR",
    "XDG_CACHE_HOME",
    "APPDATA",
    "LOCALAPPDATA",
)


def project_of(own_folder: str) -> str:
    """A worker's folder is `PROJECT/.anabranch/LAUNCH/GPU`."""
    return str(Path(own_folder).parents[2])


def _below(path: str, folder: str) -> str | None:
    """Return the rest of a path that is or lies in the folder."""
    prefix = os.path.join(folder, "")
    if os.path.normcase(os.path.join(path, "")).startswith(os.path.normcase(prefix)):
        return path[len(prefix) :]
    return None


def _with_parents(path: str) -> Iterator[str]:
    yield path
    while path != os.path.dirname(path):
        path = os.path.dirname(path)
        yield path


class _PathLog:
    """A growing set of paths that several processes share through a log file."""

    def __init__(self, own_folder: str) -> None:
        self._file = Path(own_folder, "hidden")
        self._paths: set[str] = set()
        self._read_bytes = 0

    def add(self, path: str) -> None:
        # Windows does not append atomically.
        with locks.held(self._file), io.FileIO(self._file, "a") as file:
            file.write(json.dumps(os.path.normcase(path)).encode() + b"\n")

    def paths(self) -> set[str]:
        """Return all logged paths, including those that other processes have appended since the last call."""
        start = self._read_bytes
        with suppress(FileNotFoundError):
            if self._file.stat().st_size > start:
                with io.FileIO(self._file) as file:
                    file.seek(start)
                    lines = file.readall().split(b"\n")[:-1]
                self._paths.update(map(json.loads, lines))
                self._read_bytes = start + sum(len(line) + 1 for line in lines)
        return self._paths


class PrivateFiles:
    """One worker's copy-on-write view of the user's files, which keeps the workers of one folder apart.

    Its methods take absolute paths as the script knows them, and must run unwrapped.
    """

    def __init__(self, own_folder: str, first_folder: str) -> None:
        self.is_first = own_folder == first_folder
        self._own_folder = own_folder
        self._project = project_of(own_folder)
        self._created = _PathLog(first_folder)
        self._deleted = _PathLog(own_folder)
        shared = [tempfile.gettempdir(), sys.prefix, sys.base_prefix, os.path.dirname(own_folder)]
        shared += [os.path.expanduser(name) for name in ("~/.triton", "~/.matplotlib")]
        shared += filter(None, map(os.environ.get, _CACHE_VARIABLES))
        self._shared = {os.path.normcase(os.path.realpath(folder)) for folder in shared}

    def private_path(self, path: str) -> str:
        """Return where this worker keeps its own version of the file at an absolute path."""
        rest = _below(path, self._project)
        if rest is not None:
            return os.path.normpath(os.path.join(self._own_folder, PROJECT, rest))
        drive, rest = os.path.splitdrive(path)
        top = drive[:1] if len(drive) <= len("C:") else _NETWORK + drive
        return os.path.normpath(os.sep.join([self._own_folder, _OUTSIDE, top, rest]))

    def script_path(self, path: str) -> str:
        """Undo `private_path`. Any other path stays as it is."""
        rest = _below(path, os.path.join(self._own_folder, PROJECT))
        if rest is not None:
            return os.path.normpath(os.path.join(self._project, rest))
        rest = _below(path, os.path.join(self._own_folder, _OUTSIDE))
        if not rest:
            return path
        if not os.path.splitdrive(path)[0]:
            return os.sep + rest
        top, _, rest = rest.partition(os.sep)
        return 2 * os.sep + rest if top == _NETWORK else f"{top}:{os.sep}{rest}"

    def written(self) -> Iterator[Path]:
        """Yield this worker's private files."""
        for top in (PROJECT, _OUTSIDE):
            yield from filter(Path.is_file, sorted(Path(self._own_folder, top).rglob("*")))

    def created_by_first(self) -> list[Path]:
        return list(map(Path, self._created.paths()))

    def discard(self) -> None:
        for top in (PROJECT, _OUTSIDE):
            shutil.rmtree(Path(self._own_folder, top), ignore_errors=True)

    def is_shared(self, path: str) -> bool:
        """The innermost known folder decides, since the project may lie in a temporary folder or have a cache."""
        if path.startswith(("\\\\.\\", "\\\\?\\", "/dev/")):
            return True
        project = os.path.normcase(self._project)
        for folder in _with_parents(os.path.normcase(path)):
            name = os.path.basename(folder)
            if folder == project:
                return False
            if folder in self._shared or name in _CACHE_NAMES or name.startswith(_HUB_PREFIXES):
                return True
        return False

    def note_creation(self, path: str) -> None:
        """The first worker calls this before it writes, so no other can find the file and miss the note."""
        if not os.path.lexists(path):
            with suppress(OSError):  # On a full disk, the script gets its own error.
                self._created.add(path)

    def _is_visible(self, path: str) -> bool:
        """Whether this worker sees a file of the user's there."""
        if not os.path.lexists(path):
            return False
        names = list(_with_parents(os.path.normcase(path)))
        return self._created.paths().isdisjoint(names) and self._deleted.paths().isdisjoint(names)

    def for_reading(self, path: str) -> str:
        private = self.private_path(path)
        is_replaced = os.path.isfile(private)
        return path if not is_replaced and self._is_visible(path) else private

    def for_writing(self, path: str) -> str:
        """The path's folder exists afterwards if it does for the script."""
        private = self.private_path(path)
        if os.path.isdir(os.path.dirname(path)) and self._is_visible(os.path.dirname(path)):
            os.makedirs(os.path.dirname(private), exist_ok=True)
        if os.path.isdir(path) and self._is_visible(path):
            os.makedirs(private, exist_ok=True)
        return private

    def for_changing(self, path: str) -> str:
        """Like `for_writing`, with a copy of the user's file. A folder's copy is empty."""
        private = self.for_writing(path)
        if not os.path.lexists(private) and self._is_visible(path):
            partial = f"{private}.{os.getpid()}.part"  # A loader's processes may all open a database at once.
            shutil.copy2(path, partial)
            if os.path.lexists(private):
                os.unlink(partial)
            else:
                os.replace(partial, private)
        return private

    def for_moving(self, path: str) -> str:
        """Like `for_changing`, with all that a folder has."""
        private = self.for_changing(path)
        if os.path.isdir(private):
            for entry in self.entries(path):
                self.for_moving(os.path.join(path, entry.name))
        return private

    def hide(self, path: str) -> None:
        """The script has deleted or moved this path."""
        if self._is_visible(path):
            self._deleted.add(path)

    def entries(self, path: str) -> list[os.DirEntry[str]]:
        """List a folder. The user's files keep their order, which may be that of the script's examples."""
        private = self.private_path(path)
        if not self._is_visible(path):
            return list(os.scandir(private))
        found = {os.path.normcase(entry.path): entry for entry in os.scandir(path)}
        for hidden in (self._created.paths(), self._deleted.paths()):
            found = {name: entry for name, entry in found.items() if name not in hidden}
        if not os.path.isdir(private):
            return list(found.values())
        for entry in os.scandir(private):
            found[os.path.normcase(os.path.join(path, entry.name))] = entry
        return sorted(found.values(), key=lambda entry: entry.name.upper())  # as NTFS does
