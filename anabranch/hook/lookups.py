"""The log of what a script of `launch --on` has sought, by which its launcher tells whether it has found the same.

Many tools skip a missing folder or label with a warning at most. Each line of the log is a note
`[kind, path, pattern, time]`. `file_wrappers.py` adds them, and `ssh/remote/sought.py` reads them. This module
needs only the standard library.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from anabranch.hook import marks
from anabranch.hook.file_layout import FileLayout
from anabranch.hook.machine_paths import is_librarys_name, is_machines_path

MISSED = "missed"  # The path does not exist.
LISTED = "listed"  # The script has listed this folder, perhaps for the pattern of a glob.
READ = "read"  # It has read a file that the launcher has not sent.
WROTE = "wrote"  # It has written a file that does not come back by itself.
MADE = "made"  # It has made such a folder, or has made sure that it exists.
UNSET = "unset"  # The note's path is the name of a variable.

#: After so many files with one suffix in one folder, a single note stands for all of them.
MAX_SIMILAR_NOTES = 16
MANY_NOTES = 1000  # Beyond these, a listed folder stands for the files that are read in it.
OF_IMPORTS = "/"  # in place of a pattern, for a folder of `sys.path`, which libraries list to find packages


class Notes:
    """Logs the paths and variables that one process of a script looks up, each of them once."""

    def __init__(self, own_folder: str, layout: FileLayout) -> None:
        self._log = os.path.join(own_folder, marks.LOOKUPS)
        self._own = tuple(f"{path}/" for path in layout.own_paths)
        self._tree = f"{layout.tree or layout.root}/"
        self._links = tuple(f"{layout.project}/{name}/" for name in layout.outward_links)
        self._compared = tuple(f"{path}/" for path in layout.compared)
        self._installation = (f"{os.path.dirname(own_folder)}/", f"{sys.base_prefix}/lib/")
        self._noted: set[tuple[str, str, str]] = set()
        self._similar: Counter[tuple[str, str, str]] = Counter()
        self._open_descriptor = os.open

    def add(self, kind: str, file: Any, pattern: str = "") -> None:
        """Note one use of a file, if it matters. Many similar files in a folder get a single note with a pattern."""
        path = path_of(file)
        if not path or not self.matters(kind, path) or (kind, path, pattern) in self._noted:
            return
        if kind in (LISTED, MADE):
            self.append(kind, path, pattern)
            return
        folder = os.path.dirname(path)
        if kind == READ and len(self._noted) > MANY_NOTES and (LISTED, folder, "") in self._noted:
            return
        similar = f"*{os.path.splitext(path)[1]}"
        self._similar[kind, folder, similar] += 1
        if self._similar[kind, folder, similar] <= MAX_SIMILAR_NOTES:
            self.append(kind, path)
        else:
            self.append(WROTE if kind == WROTE else LISTED, folder, similar)

    def is_own(self, path: str) -> bool:
        return f"{path}/".startswith(self._own) and not f"{path}/".startswith(self._links)

    def matters(self, kind: str, path: str) -> bool:
        """Whether the launcher needs to know of this use, unlike one of a library's or the machine's own files."""
        if kind not in (MISSED, LISTED) and self.is_own(path):
            return False
        for folder in (*self._own, self._tree):
            if f"{path}/".startswith(folder):
                return not is_librarys_name(path[len(folder) :])
        if kind not in (WROTE, MADE) and f"{path}/".startswith(self._compared):
            return False
        return not (path.startswith(self._installation) or is_machines_path(path))

    def append(self, kind: str, path: str, pattern: str = "") -> None:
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


def path_of(file: Any) -> str:
    """Return the absolute path of a file, or "" for a descriptor or a buffer."""
    try:
        name = os.fsdecode(file)
        return name and os.path.abspath(name)
    except TypeError, ValueError, OSError:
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
