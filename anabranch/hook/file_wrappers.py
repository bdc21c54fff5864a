"""Wraps Python's functions for files and variables in a script of `launch --on`, to write the notes of `lookups.py`.

The wrappers also hide what the script could notice of its worker's files: that they are hard links, and that its view
consists of several mounts. This module runs at the start of Python, so it needs only the standard library.
"""

from __future__ import annotations

import builtins
import errno
import functools
import glob
import io
import os
import pathlib
import re
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from types import ModuleType
from typing import Any

from anabranch.hook import marks, path_functions
from anabranch.hook.file_layout import TREE, FileLayout, is_within
from anabranch.hook.file_stamps import unshare
from anabranch.hook.lookups import LISTED, MADE, MISSED, OF_IMPORTS, READ, UNSET, WROTE, Notes, path_of
from anabranch.hook.machine_paths import is_weights
from anabranch.hook.path_functions import READS, WRITES, PathFunction
from anabranch.hook.save_tracker import SaveTracker
from anabranch.hook.wrapping import FunctionWrapper, wrap_function

PACKAGE_SEARCHES = ("importlib.metadata", "importlib_metadata")

_PATH_IN_COMMAND = re.compile(r"""(?<![\w./:~-])~?/[^\s"';|&<>]+""")
_ABSENT = (FileNotFoundError, NotADirectoryError, PermissionError)
_WRITING_FLAGS = os.O_WRONLY | os.O_RDWR


class _Context(threading.local):
    """The thread-local state of the file wrappers: what the current thread is looking for."""

    pattern = ""
    is_quiet = False
    only_maps = False


class FileWrappers:
    """Wraps Python's file and environment functions to log what a script looks up. Call `watch` once."""

    def __init__(self, own_folder: str) -> None:
        layout = FileLayout.read(own_folder)
        self.tracker = SaveTracker(own_folder)
        self._own_folder = own_folder
        self._layout = layout
        self._notes = Notes(own_folder, layout)
        self._save_folders: set[str] = set()
        self._context = _Context()

    def watch(self) -> None:
        """Wrap the standard library's functions for the rest of the process."""
        calls: dict[str, Callable[..., Any]] = {
            "stat": self._stat,
            "lstat": self._stat_for_glob,
            "access": self._access,
            "listdir": self._list,
            "scandir": self._list,
            "open": self._open_with_flags,
            "mkdir": self._make,
            "system": self._run_program,
            "rename": self._move,
            "replace": self._move,
        }
        if self._layout.shown and not self._layout.has_view:
            calls |= {"unlink": self._remove, "remove": self._remove, "rmdir": self._remove}
            wrap_function(shutil, "rmtree", self._remove)
        for name, call in calls.items():
            setattr(os, name, FunctionWrapper(os, name, call))
        io.open = FunctionWrapper(io, "open", self._open)
        builtins.open = io.open
        for name in ("copy", "copy2", "copyfile", "move"):
            wrap_function(shutil, name, self._quietly)
        wrap_function(os, "makedirs", self._quietly)
        wrap_function(pathlib.Path, "resolve", self._quietly)
        wrap_function(subprocess.Popen, "__init__", self._run_program)
        self._watch_globs()
        self._watch_variables()
        sys.meta_path.append(self)

    def watch_library(self, module: ModuleType) -> None:
        """Wrap the functions of a module that `path_functions.py` lists."""
        path_functions.wrap_module(module, self._call_library)

    def overlook_package_search(self, module: ModuleType) -> None:
        """A module of `PACKAGE_SEARCHES` lists the script's folder, but only to find installed packages."""
        if hasattr(getattr(module, "FastPath", None), "children"):
            wrap_function(module.FastPath, "children", self._quietly)

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> None:
        """No other finder has the module. A script may go on without one such as `local_settings`."""
        for folder in path or sys.path:
            file = f"{path_of(folder or '.')}/{name.rpartition('.')[2]}.py"
            if self._notes.is_own(file) and self._notes.matters(MISSED, file):
                self._notes.append(MISSED, file)

    def invalidate_caches(self) -> None:
        """Each finder needs this method."""

    # --- the wrappers -------------------------------------------------------------------------------------

    def _stat(self, stat: Any, path: Any, **options: Any) -> Any:
        try:
            return stat(path, **options)
        except _ABSENT:
            if options.get("dir_fd") is None and not self._context.is_quiet:
                self._notes.add(MISSED, path)
            raise

    def _stat_for_glob(self, stat: Any, path: Any, **options: Any) -> Any:
        """A glob lists no folder for a part without wildcards. Other callers of `lstat` only resolve links."""
        return self._stat(stat, path, **options) if self._context.pattern else stat(path, **options)

    def _access(self, access: Any, path: Any, mode: int, **options: Any) -> Any:
        if not access(path, os.F_OK, **options):
            self._notes.add(MISSED, path)
        return access(path, mode, **options)

    def _list(self, list_folder: Any, path: Any = None) -> Any:
        if self._context.is_quiet:
            return list_folder(path)
        folder = path_of("." if path is None else path)
        is_for_imports = folder in sys.path or (folder == path_of(".") and "" in sys.path)
        self._notes.add(LISTED, folder or None, self._context.pattern or (OF_IMPORTS if is_for_imports else ""))
        return list_folder(path)

    def _open(self, open_file: Any, file: Any, mode: str = "r", *args: Any, **named: Any) -> Any:
        writes = "r" not in mode or "+" in mode
        opening = functools.partial(open_file, file, mode, *args, **named)
        name = "" if "r" in mode else self._own_name(file)
        if name and "a" not in mode:
            with self._writing(path_of(file)):
                opened = self._opening(file, writes, opening)
            self.tracker.note_opened(name, opened)
            return opened
        if name:
            self.tracker.note_append(name)
        return self._opening(file, writes, opening)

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
            self._notes.add(MISSED, file)
            raise
        self._notes.add(WROTE if writes else READ, file)
        return opened

    def _own_name(self, file: Any) -> str:
        """Return the name of one of the worker's files, or "" for any other."""
        path = path_of(file)
        return self._layout.name_of(path) if self._notes.is_own(path) else ""

    def _writing(self, path: str, *, is_by_saver: bool = False) -> AbstractContextManager[None]:
        name = self._own_name(path)
        if name and (is_by_saver or is_weights(name)):
            self._check_link(path)
        return self.tracker.writing(name, path, is_by_saver=is_by_saver) if name else nullcontext()

    def before_write(self, file: Any) -> None:
        """Give this worker its own copy of a file that it shares with the machine's store."""
        path = path_of(file)
        if self._notes.is_own(path) and not self._context.only_maps:
            unshare(os.path.realpath(path) if os.path.islink(path) else path)

    def _check_link(self, path: str) -> None:
        """Two scripts must not save to one file, as they would through a borrowed link (`ssh/remote/links.py`)."""
        link = next((link for link in self._layout.shown if is_within(path, [link])), "")
        if not link or self._layout.has_view or not os.path.islink(link):
            return
        owner = os.readlink(link).removesuffix(f"/{TREE}{self._layout.shown[link]}")
        if (
            owner != self._own_folder
            and marks.RUNNING in marks.read(owner)
            and marks.JOINED in marks.read(self._own_folder)
        ):
            raise SystemExit(
                f"anabranch: this worker ends, because {os.path.basename(owner)} saves {path} too, and their machine "
                "allows no mount namespace. Name that folder in the command or a settings file instead of the code"
            )

    def _behind_link(self, file: Any) -> Any:
        """The script takes a link of ours for the file or folder itself, when it makes, replaces or deletes that."""
        path = path_of(file)
        return os.readlink(path) if path in self._layout.shown and os.path.islink(path) else file

    def _remove(self, remove: Any, path: Any, *args: Any, **named: Any) -> Any:
        return remove(path if named.get("dir_fd") is not None else self._behind_link(path), *args, **named)

    def watch_numpy(self, numpy: ModuleType) -> None:
        """`memmap` opens a file for writing by default, but few scripts that leave its mode out write to it.

        A copy of such a dataset for each worker could fill the disk. `ssh/remote/shared_data.py` notices a write.
        """

        def make_map(make: Any, kind: Any, *args: Any, **named: Any) -> Any:
            self._context.only_maps = len(args) < 3 and "mode" not in named
            try:
                return make(kind, *args, **named)
            finally:
                self._context.only_maps = False

        wrap_function(numpy.memmap, "__new__", make_map)

    def _call_library(self, entry: PathFunction, function: Any, /, *args: Any, **named: Any) -> Any:
        """A database is rarely written to, so a file that may only be changed stays shared, as a map does."""
        file = entry.path_in(args, named)
        use = entry.use_in(args, named)
        if entry.saves_model:
            path = path_of(file) or path_of(getattr(file, "name", None))
            if path and "://" not in str(file):
                self._note_save_folder(os.path.dirname(os.path.realpath(path)))
                self._notes.add(WROTE, path)
            self.before_write(file)
            with self._writing(path, is_by_saver=True):
                return function(*args, **named)
        if use == WRITES:
            self.before_write(file)
            self._notes.add(WROTE, file)
        elif use == READS and os.path.isfile(path_of(file)):
            self._notes.add(READ, file)
        elif use == READS and os.path.isdir(path_of(file)):
            list(os.walk(file))  # This notes each folder.
        return function(*args, **named)

    def _note_save_folder(self, folder: str) -> None:
        """Keep `--at-end` from switching off a machine with the only copy. A save before the training is a cache."""
        if folder not in self._save_folders and marks.JOINED in marks.read(self._own_folder):
            self._save_folders.add(folder)
            marks.add_save_folder(self._own_folder, folder)

    def _make(self, make: Any, path: Any, *args: Any, **named: Any) -> Any:
        self._notes.add(MADE, path)
        return make(self._behind_link(path), *args, **named)

    def _quietly(self, function: Any, *args: Any, **named: Any) -> Any:
        """Such a function looks for its target, but the script does not care whether that exists."""
        was_quiet = self._context.is_quiet
        self._context.is_quiet = True
        try:
            return function(*args, **named)
        finally:
            self._context.is_quiet = was_quiet

    def _move(self, move: Any, src: Any, dst: Any, **named: Any) -> None:
        with self._writing(path_of(dst)):
            if not named:
                src = self._behind_link(src)
                dst = self._behind_link(dst)
            try:
                move(src, dst, **named)
            except OSError as error:
                if not self._layout.shown or named or error.errno not in (errno.EXDEV, errno.EBUSY):
                    raise
                _move_between_mounts(move, path_of(src), path_of(dst))
        self._notes.add(MADE if os.path.isdir(dst) else WROTE, dst)

    def _run_program(self, run: Any, *args: Any, **named: Any) -> Any:
        """Another program, such as a converter, may write to any path in its command."""
        for command in (*args[:2], named.get("args")):
            for word in command if isinstance(command, list | tuple) else [command]:
                if isinstance(word, str | os.PathLike):
                    for path in _PATH_IN_COMMAND.findall(os.fsdecode(word)):
                        self._notes.add(MADE, os.path.expanduser(path))
        return run(*args, **named)

    def _watch_globs(self) -> None:
        """A listing for `*.jpg` does not depend on the folder's other files."""

        def find(iglob: Any, pathname: Any, **named: Any) -> Iterator[Any]:
            return self._matching(os.fsdecode(pathname), lambda: iglob(pathname, **named))

        def find_below(prefix: str, method: Any, folder: Any, pattern: Any, **named: Any) -> Iterator[Any]:
            return self._matching(f"{prefix}{pattern}", lambda: method(folder, pattern, **named))

        wrap_function(glob, "iglob", find)
        wrap_function(pathlib.Path, "glob", functools.partial(find_below, ""))
        wrap_function(pathlib.Path, "rglob", functools.partial(find_below, "**/"))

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
        watched = frozenset(self._layout.variables)

        def get_and_note(environment: Any, name: Any) -> Any:
            if name in watched and os.fsencode(name) not in os.environb:
                self._notes.append(UNSET, name)
            return get(environment, name)

        if watched:
            kind.__getitem__ = get_and_note


def _move_between_mounts(move: Any, source: str, target: str) -> None:
    """Linux refuses to rename across mounts even on one disk, and to replace a file that is a mount itself."""
    beside = os.path.join(os.path.dirname(target), f".anabranch-move-{os.urandom(4).hex()}")
    if os.path.isdir(source) and not os.path.islink(source):
        shutil.copytree(source, beside, symlinks=True)
        move(beside, target)
        shutil.rmtree(source)
        return
    shutil.copy2(source, beside, follow_symlinks=False)
    try:
        move(beside, target)
    except OSError as error:
        os.unlink(beside)
        if error.errno != errno.EBUSY:
            raise
        shutil.copyfile(source, target)
    os.unlink(source)
