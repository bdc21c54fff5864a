"""Records when a worker's script has stepped, saved and caught up, through all its starts in one launch.

All times are those of the worker's file system, so `ssh/remote/written_files.py` can compare them with those of the
script's files. Writing never fails. This module needs only the standard library.
"""

from __future__ import annotations

import json
import os
from array import array
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

# Some of the marks of `marks.py` are events too.
CREATED = "created"  # The script begins to write a new file with weights.
OVERWROTE = "overwrote"  # It does so to an existing file.
APPENDED = "appended"  # It has opened a file for appending, or a log before its training.
TORN = "torn"  # Its last start has ended within a save.
DOUBTFUL = "doubtful"  # From now on, it may write files with other weights than it would alone.
WERE_FALSE = "were-false"  # That time is over, and it has done so.
WERE_TRUE = "were-true"

_EVENTS = "events.jsonl"
_STEPS = "step-times"
_open = os.open  # from before `file_wrappers.py` wraps it


class Event(NamedTuple):
    """An entry in a worker's log of when its script has stepped, saved and caught up."""

    at_ns: int
    kind: str
    name: str = ""  # of a file


def add(own_folder: str, kind: str, name: str = "") -> None:
    _append(f"{own_folder}/{_EVENTS}", lambda now_ns: f"\n{json.dumps([now_ns, kind, name])}".encode())


def add_step(own_folder: str) -> None:
    """Record a moment at which the script trains, and so is within no save."""
    _append(f"{own_folder}/{_STEPS}", lambda now_ns: array("q", [now_ns]).tobytes())


def _append(path: str, entry_at: Callable[[int], bytes]) -> None:
    with suppress(OSError):  # On a full disk, the launcher reports that instead.
        log = _open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            os.utime(path)
            os.write(log, entry_at(os.fstat(log).st_mtime_ns))
        finally:
            os.close(log)


def events(own_folder: str) -> list[Event]:
    found = []
    with suppress(FileNotFoundError):
        for line in Path(own_folder, _EVENTS).read_bytes().splitlines():
            with suppress(ValueError, TypeError):  # A full disk has cut it short.
                found.append(Event(*json.loads(line)))
    return found


def steps_ns(own_folder: str) -> list[int]:
    """Return the times of the recorded optimizer steps, in ascending order."""
    times = array("q")
    with suppress(FileNotFoundError):
        data = Path(own_folder, _STEPS).read_bytes()
        times.frombytes(data[: len(data) - len(data) % times.itemsize])
    return sorted(times)


def clear(own_folder: str) -> None:
    for name in (_EVENTS, _STEPS):
        Path(own_folder, name).unlink(missing_ok=True)
