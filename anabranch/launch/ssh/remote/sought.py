"""Says what this machine has at the paths that a script has sought. `inputs/check.py` compares that with the user's.

It reads the notes of `hook/lookups.py`. In a request, `place` is the worker's own folder.
"""

from __future__ import annotations

import json
import math
import os
import stat
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

from anabranch.hook import lookups, marks
from anabranch.hook.file_layout import FileLayout, is_within
from anabranch.hook.machine_paths import is_librarys_name
from anabranch.launch.ssh.remote import manifest, placing, shared_data
from anabranch.launch.ssh.remote.leftovers import OutsideLeftovers
from anabranch.launch.ssh.remote.store import digest_of

FOLDER = [-1, 0]  # in place of a file's size and modification time
#: During its training, a script gets this time to write a file for which it has looked.
CREATION_S = 5.0
MAX_MADE_FILES = 2000  # that are compared, of a folder that the script has made itself


def on_disk(layout: FileLayout, path: str) -> str:
    """Return the place of a path that the script has used, for a process without its view."""
    if not layout.has_view or is_within(path, [layout.tree]):
        return path
    if is_within(path, layout.shown) or (os.path.lexists(layout.tree + path) and not os.path.lexists(path)):
        return layout.tree + path
    return path


def _counterpart(layout: FileLayout, path: str) -> str:
    """Return the path that the script would have used on the launching machine."""
    if is_within(path, [layout.tree]):
        return path.removeprefix(layout.tree) or "/"
    for here, there in layout.shown.items():
        if is_within(path, [here]):
            return there + path.removeprefix(here)
    home = os.path.expanduser("~")
    if is_within(path, [home]) and not is_within(path, [layout.home, *layout.needed]):
        return layout.home + path.removeprefix(home)
    return path


def look(place: str, offset: int, store: str = "") -> dict[str, Any]:
    """Describe the paths of the notes from `offset` on. `inputs/check.py` has the fields.

    While a script prepares its training, it may still be making what it has missed, so its notes wait. With the
    machine's `store`, all data files are checked too.
    """
    layout = FileLayout.read(place)
    project = manifest.read(place, with_data=False) if layout.tree else {"whole_folders": [], "placeholders": []}
    left = marks.read(place)
    joined_at = marks.first_joined_at(place)
    notes: dict[tuple[str, str, str], bool] = {}
    for end, (kind, path, pattern, noted_at) in lookups.read_notes(place, offset):
        is_early = noted_at < joined_at
        is_due = joined_at < math.inf if is_early else time.time() - noted_at > CREATION_S
        if marks.RUNNING in left and not is_due:
            break
        offset = end
        notes.setdefault((kind, path, pattern), is_early)
    paths = []
    began_ns = manifest.stored_ns(place) if notes else 0
    whole_folders = {layout.path_of(name) for name in project["whole_folders"]}
    leftovers = OutsideLeftovers(place, project.get("origin", ""))
    for (kind, path, pattern), is_early in notes.items():
        if kind == lookups.LISTED and on_disk(layout, path) in whole_folders:
            continue
        if kind in (lookups.MISSED, lookups.LISTED, lookups.READ) and "\0" not in path:
            described = _describe(layout, kind, path, began_ns, joined_at)
            is_leftover = kind == lookups.READ and not described["is_new"] and leftovers.has(described["actual"])
            paths.append(
                {"kind": kind, "pattern": pattern, "is_early": is_early, "is_leftover": is_leftover} | described
            )
    return {
        "offset": offset,
        "paths": paths,
        "variables": [name for kind, name, _ in notes if kind == lookups.UNSET],
        "placeholders": _read_placeholders(layout, project["placeholders"]),
        "overwritten": shared_data.changed_for_others(place, store) if store else [],
        "has_joined": joined_at < math.inf,
        "marks": sorted(left),
    }


def _describe(layout: FileLayout, kind: str, path: str, began_ns: int, joined_at: float) -> dict[str, Any]:
    """Return what this machine has at one sought path, and whether that was sent or is new."""
    actual = on_disk(layout, path)
    is_sent = is_within(os.path.realpath(actual), [layout.tree + own for own in (layout.root, *layout.outside)])
    is_sent = is_sent or (not layout.has_view and is_within(path, layout.shown))

    def is_new(summary: list[int] | None) -> bool:
        return summary is not None and began_ns < summary[1] <= time.time_ns()

    entries = {}
    if kind == lookups.LISTED:
        with suppress(OSError):
            entries = {name: None if is_sent else _summary(f"{actual}/{name}") for name in os.listdir(actual)}
            entries = {name: None if is_new(summary) else summary for name, summary in entries.items()}
    elif kind == lookups.MISSED and os.path.isdir(actual):
        made = islice(files_below(actual), MAX_MADE_FILES)
        entries = {name: summary for name, summary in made if summary[1] <= 1e9 * joined_at}
    return {
        "path": _counterpart(layout, path),
        "actual": actual,
        "is_sent": is_sent,
        "found": _summary(actual),
        "is_new": is_new(_summary(actual)),
        "entries": entries,
    }


def _summary(path: str) -> list[int] | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    if stat.S_ISDIR(status.st_mode):
        return FOLDER
    return [status.st_size, status.st_mtime_ns] if stat.S_ISREG(status.st_mode) else None


def _read_placeholders(layout: FileLayout, placeholders: list[str]) -> list[str]:
    """The access time also shows what compiled code has read."""
    names = []
    for name in placeholders:
        with suppress(OSError):
            is_read = os.lstat(layout.path_of(name)).st_atime_ns != marks.UNREAD_NS
            if is_read and marks.is_placeholder(layout.path_of(name)):
                names.append(name)
    return names


def files_below(path: str, suffix: str = "", above: tuple[str, ...] = ()) -> Iterator[tuple[str, list[int]]]:
    """Yield each file's size and time by what its path adds to `path`, such as `/a/1.jpg`. Links are followed."""
    summary = _summary(path + suffix)
    if summary is FOLDER:
        if is_librarys_name(suffix):
            return
        real = os.path.realpath(path + suffix)
        with suppress(OSError):
            for name in () if real in above else os.listdir(real):
                if not name.startswith(".") and not name.endswith(".lock"):
                    yield from files_below(path, f"{suffix}/{name}", (*above, real))
    elif summary is not None:
        yield suffix, summary


def copies(paths: list[str]) -> dict[str, dict[str, Any]]:
    """List the files below each of these paths at which the machine has data of its own."""
    found = {}
    for path in paths:
        actual = os.path.expanduser(path)
        if placing.has_own(actual):
            found[path] = {"actual": actual, "files": dict(files_below(actual))}
    return found


def digests(sizes: dict[str, int]) -> list[str]:
    """Return the digest of each file, given its path and its size."""
    return [digest_of(path, size) for path, size in sizes.items()]


if __name__ == "__main__":
    actions: dict[str, Any] = {"look": look, "copies": copies, "digests": digests}
    sys.stdout.write(f"\n{json.dumps(actions[sys.argv[1]](**json.load(sys.stdin)))}\n")
