"""Finds the data files that a shell or compiled code has changed for several workers at once, through hard links."""

from __future__ import annotations

import os
from contextlib import suppress

from anabranch.hook import marks
from anabranch.hook.file_layout import FileLayout
from anabranch.launch.ssh.remote import links, manifest
from anabranch.launch.ssh.remote.store import Store, is_same_time


def changed_for_others(place: str, store: str) -> list[str]:
    """Return their names. The store remembers them, and from then on gives each worker a copy."""
    layout = FileLayout.read(place)
    others = list(links.other_workers(place))
    names = []
    for name, sent in manifest.read_data(place).items() if layout.tree and others else ():
        with suppress(OSError):
            status = os.lstat(layout.path_of(name))
            is_changed = status.st_size != sent[0] or not is_same_time(status.st_mtime_ns, sent[1])
            path = os.path.join(layout.root, name)
            if status.st_nlink > 1 and is_changed and any(_shares(place, other, path) for other in others):
                names.append(name)
    if names:
        Store(store).note_written([os.path.join(layout.root, name) for name in names])
    return names


def _shares(place: str, other: str, path: str) -> bool:
    """The tree of a launch that ended before this one began has the file too, but does not count."""
    with suppress(OSError):
        if os.path.samefile(FileLayout.read(place).tree + path, FileLayout.read(other).tree + path):
            has_overlapped = marks.RUNNING in marks.read(other) or marks.changed_ns(other) >= manifest.stored_ns(
                place
            )
            return has_overlapped or links.launch_of(other) == links.launch_of(place)
    return False
