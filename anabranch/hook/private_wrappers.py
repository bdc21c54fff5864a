"""Wraps the functions for files, so that a script gets the view of `private_files.py`.

Compiled code that `path_functions.py` omits, and programs other than Python, use the user's own files. This module
runs at the start of Python, so it needs only the standard library.
"""

from __future__ import annotations

import builtins
import errno
import io
import os
import pathlib
import shutil
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache, partial
from types import ModuleType
from typing import Any

from anabranch.hook import path_functions
from anabranch.hook.path_functions import CHANGES, MOVES, READS, WRITES, PathFunction
from anabranch.hook.private_files import PrivateFiles
from anabranch.hook.wrapping import FunctionWrapper, wrap_safe_open


@lru_cache(maxsize=4096)
def _real_folder(folder: str) -> str:
    """A mapped drive or a junction gives a file a second path."""
    return os.path.realpath(folder)


class _ThreadBypassFlag(threading.local):
    """Says whether the wrappers pass the current thread's calls through, as while they handle files themselves."""

    is_unwrapped = False


class _Entry:
    """A `DirEntry` with the path that the script expects."""

    def __init__(self, entry: os.DirEntry[str], folder: str) -> None:
        self._entry = entry
        self.path = os.path.join(folder, entry.name)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._entry, name)

    def __fspath__(self) -> str:
        return self.path


class _Listing:
    """A stand-in for the iterator that `os.scandir` returns, over a given list of entries."""

    def __init__(self, entries: list[_Entry]) -> None:
        self._entries = iter(entries)

    def __iter__(self) -> _Listing:
        return self

    def __next__(self) -> _Entry:
        return next(self._entries)

    def __enter__(self) -> _Listing:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._entries = iter([])


class PrivateWrappers:
    """Wraps Python's file functions to redirect a worker's writes into its private folder. Call `watch` once."""

    def __init__(self, files: PrivateFiles) -> None:
        self._files = files
        self._state = _ThreadBypassFlag()

    def watch(self) -> None:
        """Wrap the standard library's functions. The first worker only notes what it creates."""
        calls: dict[str, Callable[..., Any]] = {"open": self._open_with_flags, "mkdir": self._make}
        calls |= dict.fromkeys(("rename", "replace"), self._move)
        calls |= dict.fromkeys(("link", "symlink"), partial(self._call, 1, "dst", CHANGES))
        if not self._files.is_first:
            reading = partial(self._call, 0, "path", READS)
            calls |= dict.fromkeys(("stat", "lstat", "access", "readlink", "chdir", "listxattr"), reading)
            calls["statvfs"] = reading
            calls |= dict.fromkeys(("chmod", "utime", "truncate", "chflags"), partial(self._call, 0, "path", CHANGES))
            calls |= dict.fromkeys(("remove", "unlink", "rmdir"), self._remove)
            calls |= {"listdir": self._list, "scandir": self._scan}
            _wrap(os, "link", partial(self._call, 0, "src", CHANGES))
            _wrap(shutil, "rmtree", self._remove_tree)
            for name in ("exists", "lexists", "isdir", "isfile", "islink"):  # These are compiled on Windows.
                _wrap(os.path, name, reading)
        calls = {name: call for name, call in calls.items() if hasattr(os, name)}
        for name, call in calls.items():
            _wrap(os, name, call)
        _wrap(io, "open", self._open)
        builtins.open = io.open
        self._update_copies(list(calls))
        for name in path_functions.BY_MODULE.keys() & sys.modules.keys():
            self.watch_library(sys.modules[name])

    def _update_copies(self, names: list[str]) -> None:
        """The standard library keeps some of the functions under other names, depending on its version."""
        accessor = getattr(pathlib, "_NormalAccessor", None)
        globber = getattr(sys.modules.get("glob"), "_StringGlobber", None)
        wrappers = {name: getattr(os, name) for name in names} | {"lexists": os.path.lexists}
        wrappers |= dict.fromkeys(("open", "_builtin_open", "bltn_open"), io.open)
        for holder in (accessor, globber, sys.modules.get("bz2"), sys.modules.get("tarfile")):
            for name, wrapper in wrappers.items():
                if getattr(holder, name, None) is getattr(wrapper, "__wrapped__", False):
                    setattr(holder, name, wrapper)

    def watch_library(self, module: ModuleType) -> None:
        """Wrap the functions of a module that `path_functions.py` lists."""
        path_functions.wrap_module(module, self._call_library)
        if module.__name__ == "safetensors":
            wrap_safe_open(module, lambda file: self._redirected(file, READS))

    def _call_library(self, entry: PathFunction, function: Any, /, *args: Any, **named: Any) -> Any:
        return self._call(entry.place, entry.keyword, entry.use_in(args, named), function, *args, **named)

    @contextmanager
    def _unwrapped(self) -> Iterator[None]:
        was_unwrapped = self._state.is_unwrapped
        self._state.is_unwrapped = True
        try:
            yield
        finally:
            self._state.is_unwrapped = was_unwrapped

    def _path_of(self, file: Any) -> str:
        """Return the absolute path that the script means, or "" if the call must stay as it is."""
        if self._state.is_unwrapped or not isinstance(file, str | bytes | os.PathLike):
            return ""
        name = os.fsdecode(file)
        if not name or "\0" in name or ":" in name[2:]:  # such as a URL, or SQLite's `:memory:`
            return ""
        path = self._files.script_path(os.path.abspath(name))
        if self._files.is_shared(path):
            return ""
        with self._unwrapped():
            path = os.path.join(_real_folder(os.path.dirname(path)), os.path.basename(path))
        return "" if self._files.is_shared(path) else path

    def _redirected(self, file: Any, use: str) -> Any:
        path = "" if self._files.is_first and use == READS else self._path_of(file)
        if not path:
            return file
        with self._unwrapped():
            if self._files.is_first:
                self._files.note_creation(path)
                return file
            found = getattr(self._files, use)(path)
        return file if found == os.path.abspath(file) else found

    # --- the wrappers -------------------------------------------------------------------------------------

    def _call(self, place: int, keyword: str, use: str, function: Any, /, *args: Any, **named: Any) -> Any:
        if named.get("dir_fd") is not None:
            return function(*args, **named)
        if len(args) > place:
            args = (*args[:place], self._redirected(args[place], use), *args[place + 1 :])
        elif keyword in named:
            named[keyword] = self._redirected(named[keyword], use)
        return function(*args, **named)

    def _open(self, open_file: Any, file: Any, mode: str = "r", *args: Any, **named: Any) -> Any:
        if "w" in mode:
            use = WRITES
        else:
            use = CHANGES if set(mode) & set("ax+") else READS
        return open_file(self._redirected(file, use), mode, *args, **named)

    def _open_with_flags(self, open_file: Any, path: Any, flags: int, *args: Any, **named: Any) -> Any:
        use = CHANGES if flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT) else READS
        return self._call(0, "path", use, open_file, path, flags, *args, **named)

    def _make(self, make: Any, path: Any, *args: Any, **named: Any) -> Any:
        parent = os.path.dirname(os.path.abspath(path))
        if not self._path_of(path) and self._path_of(parent) and os.path.isdir(parent):
            with self._unwrapped():  # A shared cache begins in a folder that only this worker may have so far.
                os.makedirs(parent, exist_ok=True)
        return self._call(0, "path", CHANGES, make, path, *args, **named)

    def _move(self, move: Any, src: Any, dst: Any, **named: Any) -> None:
        source = "" if self._files.is_first else self._path_of(src)
        target = self._redirected(dst, MOVES)
        with self._unwrapped():
            if source:
                src = self._files.for_moving(source)
            try:
                move(src, target, **named)
            except OSError as error:
                if self._files.is_first or error.errno != errno.EXDEV or os.path.isdir(src):
                    raise
                shutil.copy2(src, target)  # The private folder is on another drive than the script's path.
                os.unlink(src)
            if source:
                self._files.hide(source)

    def _remove(self, remove: Any, path: Any, **named: Any) -> None:
        meant = self._path_of(path) if named.get("dir_fd") is None else ""
        if not meant:
            remove(path, **named)
            return
        with self._unwrapped():
            if os.path.isdir(self._files.for_reading(meant)) and self._files.entries(meant):
                raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), path)
            remove(self._files.for_changing(meant))
            self._files.hide(meant)

    def _remove_tree(self, remove: Any, path: Any, *args: Any, **named: Any) -> None:
        meant = self._path_of(path)
        with self._unwrapped():
            remove(self._files.for_changing(meant) if meant else path, *args, **named)
            if meant:
                self._files.hide(meant)

    def _scan(self, scan: Any, path: Any = None) -> Any:
        folder = "." if path is None else path
        meant = "" if isinstance(folder, bytes) else self._path_of(folder)
        if not meant:
            return scan(path)
        with self._unwrapped():
            return _Listing([_Entry(entry, os.fspath(folder)) for entry in self._files.entries(_real_folder(meant))])

    def _list(self, list_folder: Any, path: Any = None) -> Any:
        if not self._path_of("." if path is None else path):
            return list_folder(path)
        return [entry.name for entry in os.scandir(path)]


def _wrap(module: Any, name: str, call: Callable[..., Any]) -> None:
    setattr(module, name, FunctionWrapper(module, name, call))
