"""Lists what a launch's script has left on a machine, within its project and outside it.

In a request, `place` is the worker's own folder.
"""

from __future__ import annotations

import fnmatch
import gc
import json
import os
import stat
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from anabranch.hook import earlier_files, lookups, marks
from anabranch.hook.file_layout import FileLayout, is_within
from anabranch.hook.file_stamps import files_in
from anabranch.hook.machine_paths import is_librarys_name, is_machines_path
from anabranch.launch.ssh.remote import folder, keeper, links, written_files
from anabranch.launch.ssh.remote.sought import on_disk

CLOCK_SLACK_NS = 60 * 10**9  # A file server's clock may be behind the machine's.


def take(place: str, launch: str, subfolder: str, named_paths: list[str]) -> dict[str, Any] | None:
    """End the script if it still runs, and describe what it has written. `outputs/collection.py` reads the answer.

    Returns None if the folder is not this launch's, as on a machine that has come back with an empty disk.
    `named_paths` are the paths outside the project to which the command may make the script write.
    """
    state = folder.read_state(Path(place))
    if state["launch"] != launch:
        return None
    keeper.end_previous(place)
    earlier_files.put_back(place)
    layout = FileLayout.read(place)
    changed = folder.changed_files(layout, state)
    start = layout.path_of(subfolder)
    paths = [os.path.normpath(os.path.join(start, os.path.expanduser(path))) for path in named_paths]
    outside = _changed(_outside_candidates(place, layout, paths), state["sealed_ns"] - CLOCK_SLACK_NS, layout)
    for name, status in changed.items():  # Empty files and links there stand for the machine's own (`view.py`).
        is_stray = not layout.comes_back(name) and not is_machines_path(name)
        if is_stray and stat.S_ISREG(status.st_mode) and status.st_size:
            outside[layout.path_of(name)] = status
    end = keeper.last_exit(place, launch)
    has_succeeded = end.get("status") == 0 and not end.get("was_stopped")
    files = written_files.describe(place, changed, written_files.WriteHistory(place, has_failed=not has_succeeded))
    return {
        "files": {name: vars(file) for name, file in files.items()},
        "outside": _without_downloads(outside, marks.first_joined_at(place)),
        "borrowed": links.borrowed(place),
        "has_joined": marks.stamps_at_first_join(place) is not None,
        "has_succeeded": has_succeeded,
        "has_filled_disk": end.get("is_full", False),
        "discarded": marks.read_discarded(place),
        "marks": sorted(marks.read(place)),
    }


def _outside_candidates(place: str, layout: FileLayout, named_paths: list[str]) -> Iterator[str]:
    """Yield the files that the script has written, and those that its compiled code may have written.

    The latter lie beside one that it has saved, in a folder that it has made, or below a named path.
    """
    trees = set(named_paths)
    folders = {(parent, "[!.]*") for parent in marks.read_save_folders(place)}
    for _, (kind, path, pattern, _) in lookups.read_notes(place):
        if kind == lookups.MADE:
            trees.add(path)
        elif kind == lookups.WROTE and pattern:
            folders.add((path, pattern))
        elif kind == lookups.WROTE:
            yield on_disk(layout, path)
    for path in trees - {"/", "/tmp", "/dev/shm", os.path.expanduser("~")}:  # Those hold other programs' files.
        path = on_disk(layout, path)
        yield path
        yield from (f"{path}/{name}" for name, _ in files_in(path) if not is_librarys_name(name))
    for parent, pattern in folders:
        parent = on_disk(layout, parent)
        with suppress(OSError):
            yield from (f"{parent}/{name}" for name in fnmatch.filter(os.listdir(parent), pattern))


def _changed(paths: Iterable[str], since_ns: int, layout: FileLayout) -> dict[str, os.stat_result]:
    """Return the regular files beyond the worker's folder that this user has written since the script began."""
    place = os.path.dirname(layout.tree or layout.root)
    own_folders = [place, *(os.path.join(os.path.dirname(place), owner) for owner in links.borrowed(place))]
    found = {}
    for path in paths:
        with suppress(OSError, ValueError):
            status = os.lstat(path)
            is_new = stat.S_ISREG(status.st_mode) and status.st_mtime_ns >= since_ns
            # A network file system may give root's files to another user.
            is_users = os.getuid() in (0, status.st_uid)
            if is_new and is_users and not is_within(os.path.realpath(path), own_folders):
                found[os.path.realpath(path)] = status
    return found


def _without_downloads(files: Mapping[str, os.stat_result], joined_at: float) -> list[str]:
    """Leave out the files from before the training, if they are as large as a dataset."""
    early = {path for path, status in files.items() if status.st_mtime < joined_at - CLOCK_SLACK_NS / 1e9}
    if sum(files[path].st_size for path in early) < folder.LARGE_DOWNLOAD_BYTES:
        return sorted(files)
    return sorted(files.keys() - early)


def sizes(paths: list[str]) -> dict[str, int]:
    """Return the sizes of the files that still exist."""
    found = {}
    for path in paths:
        with suppress(FileNotFoundError, NotADirectoryError):
            found[path] = os.lstat(path).st_size
    return found


if __name__ == "__main__":
    gc.disable()
    actions: dict[str, Any] = {"take": take, "sizes": sizes}
    sys.stdout.write(f"\n{json.dumps(actions[sys.argv[1]](**json.load(sys.stdin)))}\n")
