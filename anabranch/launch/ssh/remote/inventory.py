"""Lists what a launch's script has left on a machine, within its project and outside it. It writes nothing.

In a request, `place` is the worker's own folder.
"""

from __future__ import annotations

import json
import os
import stat
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from anabranch.launch.hook import marks
from anabranch.launch.hook.file_stamps import PROJECT, files_in, stamp
from anabranch.launch.ssh.remote import folder, keeper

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
    root = Path(place, PROJECT)
    files = written(place)
    now = time.time()  # Ages can be compared between machines whose clocks differ.
    paths = [os.path.normpath(root / subfolder / os.path.expanduser(path)) for path in named_paths]
    end = keeper.last_exit(place, launch)
    return {
        "files": files,
        "outside": _changed(_outside_candidates(place, paths), state["sealed_ns"] - CLOCK_SLACK_NS, root),
        "ages_s": {name: now - (root / name).lstat().st_mtime for name in files},
        "has_joined": marks.stamps_at_first_join(place) is not None,
        "has_succeeded": end.get("status") == 0 and not end.get("was_stopped"),
        "has_filled_disk": end.get("is_full", False),
        "marks": sorted(marks.read(place)),
    }


def written(place: str) -> dict[str, tuple[int, bool]]:
    """Return the size of each new or changed file of the project, and whether it is from before the training."""
    root = Path(place, PROJECT)
    baseline = folder.read_state(Path(place))["baseline"]
    early = marks.stamps_at_first_join(place) or {}
    found = {}
    for name, status in files_in(root):
        if baseline.get(name) != stamp(status) and not marks.is_placeholder(root / name):
            found[name] = (status.st_size, early.get(name) == stamp(status))
    return found


def _outside_candidates(place: str, named_paths: list[str]) -> Iterator[str]:
    """Yield the files below the named paths, and those beside a file that the script has saved."""
    for path in named_paths:
        yield path
        yield from (f"{path}/{name}" for name, _ in files_in(Path(path)))
    for parent in marks.read_save_folders(place):
        if parent != place:  # The keeper has its files there.
            with suppress(OSError):
                yield from (f"{parent}/{name}" for name in os.listdir(parent) if not name.startswith("."))


def _changed(paths: Iterable[str], since_ns: int, root: Path) -> list[str]:
    """Return the regular files outside the project that this user has written since the script began."""
    found = set()
    for path in paths:
        with suppress(OSError):
            status = os.lstat(path)
            is_new = stat.S_ISREG(status.st_mode) and status.st_mtime_ns >= since_ns
            # A network file system may give root's files to another user.
            is_users = os.getuid() in (0, status.st_uid)
            if is_new and is_users and not Path(path).is_relative_to(root):
                found.add(path)
    return sorted(found)


def sizes(paths: list[str]) -> dict[str, int]:
    """Return the sizes of the files that still exist."""
    found = {}
    for path in paths:
        with suppress(FileNotFoundError, NotADirectoryError):
            found[path] = os.lstat(path).st_size
    return found


if __name__ == "__main__":
    actions: dict[str, Any] = {"take": take, "sizes": sizes}
    sys.stdout.write(f"\n{json.dumps(actions[sys.argv[1]](**json.load(sys.stdin)))}\n")
