"""Makes and removes the links by which a machine without mount namespaces shows the user's paths.

A link is visible to everything that uses its disk, but leads into one worker's tree. Another worker with the same
files there *borrows* it for reading, and inherits it when its owner ends. In a request, `place` is a worker's folder.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Literal

from anabranch.hook import marks
from anabranch.hook.file_layout import TREE, FileLayout, is_within
from anabranch.launch.ssh.remote import keeper, manifest

STARTING_S = 3600.0  # for which a prepared worker may still start, as after a long setup command

#: What has become of a path. It is `taken` by another launch's link, or `occupied` by the machine's own files.
LinkState = Literal["own", "borrowed", "taken", "occupied", "unwritable"]

_IN_A_TREE = re.compile(rf"(.*?/projects/[^/]+/\d+/[^/]+)/{TREE}/")


def owner_of(path: str | Path) -> str:
    """Return the folder of the worker to whose files a path leads, or ""."""
    found = _IN_A_TREE.match(os.path.realpath(path))
    if found is None:
        return ""
    is_the_users = os.path.isdir(found[1]) and not FileLayout.read(found[1]).tree  # Its path only looks like ours.
    return "" if is_the_users else found[1]


def other_workers(place: str) -> Iterator[str]:
    """Yield the folders of all other workers that use this one's store."""
    for tree in Path(place).parents[2].glob(f"*/*/*/{TREE}") if _IN_A_TREE.match(f"{place}/{TREE}/") else ():
        if str(tree.parent) != place:
            yield str(tree.parent)


def launch_of(place: str) -> str:
    with suppress(OSError, ValueError, KeyError):
        return str(manifest.read(place, with_data=False)["launch"])
    return ""


def is_active(place: str) -> bool:
    """Whether a worker's script runs or is about to."""
    with suppress(OSError):
        is_recent = time.time() - manifest.stored_ns(place) / 1e9 < STARTING_S
        is_starting = (
            is_recent and bool(FileLayout.read(place).shown) and not keeper.last_exit(place, launch_of(place))
        )
        return is_starting or marks.RUNNING in marks.read(place)
    return False


def make(place: str, path: str, there: str) -> LinkState:
    """Let a path of this machine lead to the worker's copy of the user's path `there`."""
    target = f"{place}/{TREE}{there}"
    with suppress(OSError):
        owner = owner_of(path)
        if os.path.islink(path) and owner and launch_of(owner) != launch_of(place) and not is_active(owner):
            os.unlink(path)
        if not owner_of(os.path.dirname(path)):
            os.makedirs(os.path.dirname(path), exist_ok=True)
            os.symlink(target, path)
    if os.path.realpath(path) == os.path.realpath(target):
        return "own"
    owner = owner_of(path)
    if owner:
        is_same_launch = launch_of(owner) == launch_of(place)
        has_same_files = is_same_launch or _sent_below(owner, there) == _sent_below(place, there) != {}
        return "borrowed" if has_same_files and os.path.islink(path) else "taken"
    return "occupied" if os.path.lexists(path) else "unwritable"


def _sent_below(place: str, there: str) -> dict[str, list[int]]:
    with suppress(OSError, ValueError):
        project = manifest.read(place)
        paths = {os.path.join(project["root"], name): stamp for name, stamp in project["files"].items()}
        return {path: stamp for path, stamp in paths.items() if is_within(path, [there])}
    return {}


def withdraw(place: str, paths: list[str]) -> None:
    """Do without these links, and pass on each one that another worker has borrowed."""
    layout = FileLayout.read(place)
    if not paths or layout.has_view:
        return
    heirs = [FileLayout.read(other) for other in other_workers(place) if is_active(other)]
    for path in paths:
        layout.shown.pop(path, None)
        with suppress(OSError):
            if is_within(os.readlink(path), [layout.tree]):
                _pass_on(path, [heir for heir in heirs if path in heir.shown and not heir.has_view])
    with suppress(OSError):  # The disk is full.
        layout.store(place)


def _pass_on(path: str, heirs: list[FileLayout]) -> None:
    if heirs:
        beside = os.path.join(os.path.dirname(path), f".anabranch-link-{os.urandom(4).hex()}")
        os.symlink(heirs[0].tree + heirs[0].shown[path], beside)
        os.replace(beside, path)
    else:
        os.unlink(path)


def borrowed(place: str) -> dict[str, list[str]]:
    """Return the user's paths at which the script may have written into another worker's tree, by that one's name."""
    layout = FileLayout.read(place)
    found: dict[str, list[str]] = {}
    for path, there in {} if layout.has_view else layout.shown.items():
        owner = owner_of(path)
        if owner != place and os.path.dirname(owner) == os.path.dirname(place):
            found.setdefault(os.path.basename(owner), []).append(there)
    return found
