"""Keeps the files that a script writes while its worker catches up from passing as results.

A worker that joins in epoch 6 passes through the epochs 0 to 5 with the current weights, so its `epoch_0.pt` is not
that epoch's model. If it was restarted, it would even overwrite the true one. Therefore:

1. Before the script overwrites a file in that time, the file is moved to a hidden name beside it.
2. When the script has ended, each file that it has not written again since gets the suffix `.from-catching-up`.
3. The earlier file returns to its name. If the script has written a later one, it gets `.before-catching-up`.

A log in the launcher's temporary folder lists these files, so that steps 2 and 3 also follow a killed script.
This module needs only the standard library.
"""

from __future__ import annotations

import json
import os
import stat
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from anabranch._util.values import list_some
from anabranch.hook import timeline
from anabranch.hook.file_stamps import stamp
from anabranch.hook.options import launched

STALE_SUFFIX = ".from-catching-up"
EARLIER_SUFFIX = ".before-catching-up"
LOG_SUFFIX = ".caught-up"
CLOCK_TICK_S = 0.02  # of a file system


class CatchUpFiles:
    """Tracks the files that a late worker writes while it catches up, so that they do not pass as results."""

    def __init__(self, log: Path, *folders: str) -> None:
        """It watches the files below these folders, and any others that are passed to `before_write`."""
        self._log = log
        self._folders = [os.path.realpath(folder) for folder in folders]
        self._written: set[str] | None = None  # since `begin`
        self._stamps: dict[str, list[int] | None] = {}  # of the files from earlier times of catching up
        self._has_audit_hook = False
        self._process = os.getpid()

    def begin(self) -> None:
        """Start to note the files that the script writes, and tell the launcher that they are doubtful."""
        if not self._has_audit_hook:  # It cannot be removed, so only a worker that has missed a pause gets it.
            self._has_audit_hook = True
            sys.addaudithook(self._audit)
        if self._written is None:
            self._written = set()
            _tell_launcher(timeline.DOUBTFUL)

    def end(self, *, are_true: bool = False) -> None:
        """The files `are_true` if the script has had each pause's own weights. They then keep their names."""
        written = self._written
        self._written = None
        if written is not None:
            _tell_launcher(timeline.WERE_TRUE if are_true else timeline.WERE_FALSE)
        for path in sorted(written or ()):
            self._stamps[path] = None if are_true else _stamp_of(path)
            self._append(path, self._stamps[path] or [])

    def before_write(self, file: Any) -> None:
        """Call this before a file is replaced."""
        written = self._written
        path = _path_of(file)
        if written is None or not path or path in written or os.getpid() != self._process:
            return
        written.add(path)
        self._append(path, None)
        found = _stamp_of(path)
        if found is not None and found != self._stamps.get(path):
            with suppress(OSError):
                os.replace(path, _hidden(path))

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if self._written is None:
            return
        if event == "open" and arguments[2] & os.O_TRUNC:
            path = _path_of(arguments[0])
            if self._is_in_project(path):
                self.before_write(path)
        elif event == "os.rename":
            path = _path_of(arguments[1])
            is_temporary_file = _path_of(arguments[0]) in self._written and not path.endswith(EARLIER_SUFFIX)
            if is_temporary_file or self._is_in_project(path):
                self.before_write(path)

    def _is_in_project(self, path: str) -> bool:
        """Hidden folders hold caches."""
        folders = [folder for folder in self._folders if Path(path).is_relative_to(folder)]
        if not folders:
            return False
        parts = Path(path).relative_to(folders[0]).parts
        return not any(part.startswith(".") or part == "__pycache__" for part in parts)

    def _append(self, path: str, found: list[int] | None) -> None:
        with suppress(OSError), self._log.open("a", encoding="ascii") as log:
            log.write(json.dumps([path, found]) + "\n")


def _tell_launcher(kind: str) -> None:
    """`launch --on` fetches files while the script runs, and tells by their times which of them are stale."""
    options = launched()
    if options is not None and options.own_folder:
        time.sleep(CLOCK_TICK_S)
        timeline.add(options.own_folder, kind)


class SettledFiles(NamedTuple):
    """The outcome of cleaning up the files that a late worker has written while it caught up.

    It has the paths that are left without a file, and those whose earlier file is now beside a later one.
    """

    missing: list[str]
    replaced: list[str]

    def describe(self) -> str:
        """Return a message for the user, or ""."""
        sentences = []
        if self.missing:
            sentences.append(
                f"this worker has written {_listed(self.missing)} while it caught up, with later weights than the "
                f"script has then. These files are therefore missing here, and its own end in {STALE_SUFFIX}"
            )
        if self.replaced:
            sentences.append(
                f"the versions of {_listed(self.replaced)} from before this worker caught up end in {EARLIER_SUFFIX}"
            )
        return "; ".join(sentences)


def settle(log: Path, *, restores: bool = True) -> SettledFiles:
    """Take the steps 2 and 3 for the files in this log, and delete it. Unless it `restores`, no file returns."""
    stamps: dict[str, list[int] | None] = {}
    with suppress(OSError, ValueError):  # A full disk may have cut the last line short.
        for line in log.read_bytes().splitlines():
            path, found = json.loads(line)
            stamps[path] = found
    settled = SettledFiles([], [])
    for path, then in stamps.items():
        now = _stamp_of(path)
        is_stale = now is not None and then in (None, now)
        has_earlier = os.path.exists(_hidden(path))
        with suppress(OSError):
            if has_earlier and restores and is_stale:
                os.replace(_hidden(path), path)
                continue
            if is_stale:
                os.replace(path, path + STALE_SUFFIX)
                settled.missing.append(path)
            if has_earlier:
                os.replace(_hidden(path), path + EARLIER_SUFFIX)
                settled.replaced.append(path)
    log.unlink(missing_ok=True)
    return settled


def _path_of(file: Any) -> str:
    """Return the absolute path of a file, or "" for a descriptor or a buffer."""
    if not isinstance(file, str | bytes | os.PathLike):
        return ""
    folder, name = os.path.split(os.path.abspath(os.fsdecode(file)))
    return os.path.join(os.path.realpath(folder), name)


def _stamp_of(path: str) -> list[int] | None:
    """Return None unless it is a regular file."""
    with suppress(OSError, ValueError):
        status = os.lstat(path)
        if stat.S_ISREG(status.st_mode):
            return stamp(status)
    return None


def _hidden(path: str) -> str:
    folder, name = os.path.split(path)
    return os.path.join(folder, f".{name}{EARLIER_SUFFIX}")


def _shown(path: str) -> str:
    try:
        return os.path.relpath(path)
    except ValueError:  # It is on another drive.
        return path


def _listed(paths: list[str]) -> str:
    return list_some([_shown(path) for path in paths], 8)
