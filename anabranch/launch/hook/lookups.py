"""Notes what a script of `launch --on` seeks, so that its launcher can tell whether it finds the same as alone.

Many tools skip a missing folder or label with a warning at most. This module wraps Python's functions for files and
variables, and appends a note `[kind, path, pattern, time]` to a log in the worker's folder. `ssh/remote/sought.py`
reads that log. This module runs at the start of Python, so it needs only the standard library.
"""

from __future__ import annotations

import builtins
import functools
import glob
import io
import json
import os
import pathlib
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from types import ModuleType
from typing import Any

from anabranch.launch.hook import marks, saves
from anabranch.launch.hook.file_layout import FileLayout
from anabranch.launch.hook.machine_paths import is_librarys_name, is_machines_path

MISSED = "missed"  # The path does not exist.
LISTED = "listed"  # The script has listed this folder, perhaps for the pattern of a glob.
READ = "read"  # It has read a file that the launcher has not sent.
WROTE = "wrote"  # It has written a file that does not come back by itself.
MADE = "made"  # It has made such a folder, or has made sure that it exists.
UNSET = "unset"  # The note's path is the name of a variable.

#: After so many files with one suffix in one folder, a single note stands for all of them.
MAX_SIMILAR_NOTES = 16
#: These functions open their first argument without Python. OpenCV does not even raise an error for a missing file.
COMPILED_READERS = {"cv2": "imread", "safetensors": "safe_open"}

_ABSENT = (FileNotFoundError, NotADirectoryError, PermissionError)
_WRITING_FLAGS = os.O_WRONLY | os.O_RDWR


class _Wrapper:
    """Like a built-in function, it does not become a method in a class, and it is pickled by its name."""

    def __init__(self, module: Any, name: str, call: Callable[..., Any]) -> None:
        original = getattr(module, name)
        functools.update_wrapper(self, original, updated=())
        self.__module__ = module.__name__
        self._name = name
        self._call = functools.partial(call, original)
        for able in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks, os.supports_effective_ids):
            if original in able:
                able.add(self)

    def __call__(self, *args: Any, **named: Any) -> Any:
        return self._call(*args, **named)

    def __reduce__(self) -> str:
        return self._name


class _Context(threading.local):
    """What the current thread is looking for."""

    pattern = ""
    is_making_folders = False


class Lookups:
    """The notes of one process. The start-up hook calls `watch` once."""

    def __init__(self, own_folder: str) -> None:
        layout = FileLayout.read(own_folder)
        self._log = os.path.join(own_folder, marks.LOOKUPS)
        self._own = tuple(f"{path}/" for path in layout.own_paths)
        self._tree = f"{layout.tree or layout.root}/"
        self._links = tuple(f"{layout.project}/{name}/" for name in layout.outward_links)
        self._compared = tuple(f"{path}/" for path in layout.compared)
        self._installation = (f"{os.path.dirname(own_folder)}/", f"{sys.base_prefix}/lib/")
        self._variables = frozenset(layout.variables)
        self._noted: set[tuple[str, str, str]] = set()
        self._similar: Counter[tuple[str, str, str]] = Counter()
        self._context = _Context()
        self._open_descriptor = os.open

    def watch(self) -> None:
        """Wrap the standard library's functions."""
        calls: dict[str, Callable[..., Any]] = {
            "stat": self._stat,
            "access": self._access,
            "listdir": self._list,
            "scandir": self._list,
            "open": self._open_with_flags,
            "mkdir": self._make,
            "makedirs": self._make_all,
            "rename": self._move,
            "replace": self._move,
        }
        accessor = getattr(pathlib, "_NormalAccessor", None)  # Python 3.10 keeps the functions there.
        for name, call in calls.items():
            setattr(os, name, _Wrapper(os, name, call))
        builtins.open = io.open = _Wrapper(io, "open", self._open)
        if accessor is not None:
            for name in calls:
                setattr(accessor, name, getattr(io if name == "open" else os, name))
        self._watch_globs()
        self._watch_variables()
        sys.meta_path.append(self)

    def watch_reader(self, module: ModuleType) -> None:
        """Wrap the function of a module of `COMPILED_READERS`."""
        name = COMPILED_READERS[module.__name__]
        if hasattr(module, name):
            setattr(module, name, _Wrapper(module, name, self._read_compiled))

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> None:
        """No other finder has the module. A script may go on without one such as `local_settings`."""
        for folder in path or sys.path:
            file = f"{_path_of(folder or '.')}/{name.rpartition('.')[2]}.py"
            if file.startswith(self._own) and self._matters(MISSED, file):
                self._append(MISSED, file)

    def invalidate_caches(self) -> None:
        """Each finder needs this method."""

    # --- the wrappers -------------------------------------------------------------------------------------

    def _stat(self, stat: Any, path: Any, **options: Any) -> Any:
        try:
            return stat(path, **options)
        except _ABSENT:
            if options.get("dir_fd") is None and not self._context.is_making_folders:
                self._note(MISSED, path)
            raise

    def _access(self, access: Any, path: Any, mode: int, **options: Any) -> Any:
        if not access(path, os.F_OK, **options):
            self._note(MISSED, path)
        return access(path, mode, **options)

    def _list(self, list_folder: Any, path: Any = None) -> Any:
        self._note(LISTED, "." if path is None else path, self._context.pattern)
        return list_folder(path)

    def _open(self, open_file: Any, file: Any, mode: str = "r", *args: Any, **named: Any) -> Any:
        writes = "r" not in mode or "+" in mode
        return self._opening(file, writes, functools.partial(open_file, file, mode, *args, **named))

    def _open_with_flags(self, open_file: Any, path: Any, flags: int, *args: Any, **named: Any) -> Any:
        opening = functools.partial(open_file, path, flags, *args, **named)
        if named.get("dir_fd") is not None:
            return opening()
        return self._opening(path, bool(flags & _WRITING_FLAGS), opening)

    def _opening(self, file: Any, writes: bool, open_file: Callable[[], Any]) -> Any:
        if writes:
            self.before_write(file)
        try:
            opened = open_file()
        except _ABSENT:
            self._note(MISSED, file)
            raise
        self._note(WROTE if writes else READ, file)
        return opened

    def before_write(self, file: Any) -> None:
        """Give this worker its own copy of a file that it shares with the machine's store."""
        path = _path_of(file)
        if self._is_own(path):
            saves.unshare(path)

    def _read_compiled(self, read: Any, *args: Any, **named: Any) -> Any:
        path = _path_of(args[0] if args else named.get("filename"))
        if path and os.path.exists(path):
            self._note(READ, path)
        return read(*args, **named)

    def _make(self, make: Any, path: Any, *args: Any, **named: Any) -> Any:
        self._note(MADE, path)
        return make(path, *args, **named)

    def _make_all(self, make: Any, *args: Any, **named: Any) -> Any:
        """`os.makedirs` looks for the folders above its own, but the script does not care whether they exist."""
        was_making = self._context.is_making_folders
        self._context.is_making_folders = True
        try:
            return make(*args, **named)
        finally:
            self._context.is_making_folders = was_making

    def _move(self, move: Any, src: Any, dst: Any, **named: Any) -> None:
        move(src, dst, **named)
        self._note(MADE if os.path.isdir(dst) else WROTE, dst)

    def _watch_globs(self) -> None:
        """A listing for `*.jpg` does not depend on the folder's other files."""

        def find(iglob: Any, pathname: Any, **named: Any) -> Iterator[Any]:
            return self._matching(os.fsdecode(pathname), lambda: iglob(pathname, **named))

        def watch_method(name: str, prefix: str) -> None:
            method = getattr(pathlib.Path, name)

            @functools.wraps(method)
            def find_below(folder: Any, pattern: Any, **named: Any) -> Iterator[Any]:
                return self._matching(f"{prefix}{pattern}", lambda: method(folder, pattern, **named))

            setattr(pathlib.Path, name, find_below)

        glob.iglob = _Wrapper(glob, "iglob", find)
        watch_method("glob", "")
        watch_method("rglob", "**/")
        globber = getattr(glob, "_StringGlobber", None)  # Python 3.13 keeps the function there.
        if globber is not None and globber.scandir is vars(os.scandir)["__wrapped__"]:
            globber.scandir = os.scandir

    def _matching(self, pattern: str, search: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Yield the matches. The pattern holds only while the search runs, and not while the script uses one."""
        matches = None
        while True:
            self._context.pattern = pattern
            try:
                matches = matches or iter(search())
                match = next(matches, None)
            finally:
                self._context.pattern = ""
            if match is None:
                return
            yield match

    def _watch_variables(self) -> None:
        """`torch.compile` traces this wrapper, so it does nothing but a test for any other variable."""
        kind: Any = type(os.environ)
        get = kind.__getitem__
        watched = self._variables

        def get_and_note(environment: Any, name: Any) -> Any:
            if name in watched and os.fsencode(name) not in os.environb:
                self._append(UNSET, name)
            return get(environment, name)

        if watched:
            kind.__getitem__ = get_and_note

    # --- the notes ----------------------------------------------------------------------------------------

    def _note(self, kind: str, file: Any, pattern: str = "") -> None:
        path = _path_of(file)
        if not path or not self._matters(kind, path) or (kind, path, pattern) in self._noted:
            return
        if kind in (LISTED, MADE):
            self._append(kind, path, pattern)
            return
        folder = os.path.dirname(path)
        if kind == READ and (LISTED, folder, "") in self._noted:
            return
        similar = f"*{os.path.splitext(path)[1]}"
        self._similar[kind, folder, similar] += 1
        if self._similar[kind, folder, similar] <= MAX_SIMILAR_NOTES:
            self._append(kind, path)
        else:
            self._append(WROTE if kind == WROTE else LISTED, folder, similar)

    def _is_own(self, path: str) -> bool:
        return f"{path}/".startswith(self._own) and not f"{path}/".startswith(self._links)

    def _matters(self, kind: str, path: str) -> bool:
        if kind not in (MISSED, LISTED) and self._is_own(path):
            return False
        for folder in (*self._own, self._tree):
            if f"{path}/".startswith(folder):
                return not is_librarys_name(path[len(folder) :])
        if kind not in (WROTE, MADE) and f"{path}/".startswith(self._compared):
            return False
        return not (path.startswith(self._installation) or is_machines_path(path))

    def _append(self, kind: str, path: str, pattern: str = "") -> None:
        """The log is opened for each note, because a script may close all descriptors."""
        if (kind, path, pattern) in self._noted:
            return
        self._noted.add((kind, path, pattern))
        with suppress(OSError):  # On a full disk, the launcher reports that instead.
            log = self._open_descriptor(self._log, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
            try:
                os.write(log, f"{json.dumps([kind, path, pattern, time.time()])}\n".encode())
            finally:
                os.close(log)


def _path_of(file: Any) -> str:
    """Return the absolute path of a file, or "" for a descriptor or a buffer."""
    try:
        return os.path.abspath(os.fsdecode(file))
    except (TypeError, ValueError, OSError):
        return ""


def read_notes(own_folder: str, offset: int = 0) -> Iterator[tuple[int, list[Any]]]:
    """Yield the complete notes from an offset in the log, each with the offset behind it."""
    with suppress(FileNotFoundError), open(os.path.join(own_folder, marks.LOOKUPS), "rb") as log:
        log.seek(offset)
        for line in log:
            offset += len(line)
            if line.endswith(b"\n"):
                with suppress(ValueError):  # A full disk has cut it short.
                    yield offset, json.loads(line)
