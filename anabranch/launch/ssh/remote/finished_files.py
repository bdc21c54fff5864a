"""Serves the mirror (`outputs/mirror.py`): lists what a running script has written, and sends a group of its files.

A script may overwrite `last.pt` several times while one version crosses a slow link. A group is therefore first
copied to a file without a name, and is sent only if none of its files has changed meanwhile.
"""

from __future__ import annotations

import gc
import glob
import json
import os
import re
import shutil
import signal
import stat
import sys
import tempfile
import time
import zipfile
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

from anabranch.launch.hook import marks
from anabranch.launch.hook.file_layout import FileLayout
from anabranch.launch.hook.file_stamps import is_unchanged, stamp
from anabranch.launch.hook.machine_paths import is_weights
from anabranch.launch.ssh.remote import folder, inventory
from anabranch.launch.ssh.remote.store import digest_of, pieces, report

SILENT_S = 600  # after which the launcher counts as gone
QUIET_S = 10.0  # Without /proc, a file counts as open for so long after its last change.
ROOM_FACTOR = 3  # The copy must leave room for the script's next checkpoints.

_GROWING = re.compile(r"\.tfevents\.|\.log$")
_MAX_HEADER_BYTES = 1 << 27


def is_growing(name: str) -> bool:
    """Whether a file is a log, which stays open and is useful at any length."""
    return _GROWING.search(os.path.basename(name)) is not None


def is_cut_short(path: str | Path) -> bool:
    """Whether a file of `torch.save` or of safetensors lacks its end. Other formats do not show that."""
    if not is_weights(str(path)) or not os.path.isfile(path):
        return False
    with open(path, "rb") as file:
        start = file.read(9)
        if start.startswith(b"PK\x03\x04"):
            return not zipfile.is_zipfile(file)
        length = int.from_bytes(start[:8], "little")
        if start[8:] != b"{" or length > _MAX_HEADER_BYTES or not str(path).endswith(".safetensors"):
            return not start
        file.seek(8)
        try:
            tensors = json.loads(file.read(length)).values()
            end = max((tensor["data_offsets"][1] for tensor in tensors if "data_offsets" in tensor), default=0)
            return bool(os.path.getsize(path) < 8 + length + end)
        except (ValueError, TypeError, LookupError):
            return True


def _open_for_writing() -> set[tuple[int, int]] | None:
    """Identify the files that this user's processes are writing, or return None if the system does not tell."""
    if not os.path.isdir("/proc/self/fd"):
        return None
    found = set()
    for link in glob.iglob("/proc/[0-9]*/fd/*"):
        with suppress(OSError):
            if os.lstat(link).st_mode & stat.S_IWUSR:
                status = os.stat(link)
                found.add((status.st_dev, status.st_ino))
    return found


def _is_open(status: os.stat_result, writing: set[tuple[int, int]] | None) -> bool:
    if writing is None:
        return time.time() - status.st_mtime < QUIET_S
    return (status.st_dev, status.st_ino) in writing


def survey(place: str) -> dict[str, dict[str, Any]]:
    """Describe the files that the script has written. `outputs/mirror_order.py` has the fields."""
    changed = folder.changed_files(FileLayout.read(place), folder.read_state(Path(place)))
    writing = _open_for_writing()
    started_at = marks.left_at(place, marks.RUNNING)
    files = {}
    for name, (size, is_early) in inventory.written(place, changed).items():
        status = changed[name]
        if stat.S_ISREG(status.st_mode):
            files[name] = {
                "size": size,
                "mtime_ns": status.st_mtime_ns,
                "age_s": time.time() - status.st_mtime,
                "is_early": is_early,
                "is_open": _is_open(status, writing),
                "is_leftover": status.st_ctime < started_at,
            }
    return files


def pack(place: str, known: dict[str, list[Any]], copy: IO[bytes]) -> dict[str, Any]:
    """Copy a group, and return the `files` with their sizes, times, modes and offsets, unless it is not whole.

    `known` has the length and digest of what the launching machine has of each file. Of a log, only the rest is sent.
    """
    layout = FileLayout.read(place)
    files = []
    with suppress(FileNotFoundError, EOFError):
        statuses = {name: os.stat(layout.path_of(name)) for name in known}
        if ROOM_FACTOR * sum(status.st_size for status in statuses.values()) > shutil.disk_usage(place).free:
            return {"files": [], "lacks_room": True}
        writing = _open_for_writing()
        for name, status in statuses.items():
            length, digest = known[name]
            offset = length if length <= status.st_size and digest_of(layout.path_of(name), length) == digest else 0
            with open(layout.path_of(name), "rb") as file:
                file.seek(offset)
                copy.writelines(pieces(file, status.st_size - offset))
            files.append([name, status.st_size, status.st_mtime_ns, status.st_mode, offset])
        for name, status in statuses.items():
            path = layout.path_of(name)
            is_unfinished = _is_open(status, writing) or is_cut_short(path)
            if not is_growing(name) and (is_unfinished or not is_unchanged(os.stat(path), stamp(status))):
                return {"files": []}
        if marks.RUNNING in marks.read(place):  # A killed script closes its files too.
            return {"files": files}
    return {"files": []}


def send(place: str, known: dict[str, list[Any]]) -> None:
    """Answer each line with so many further bytes of the group. The launcher thereby sets the pace."""
    with tempfile.TemporaryFile(dir=place) as copy:
        report(**pack(place, known, copy))
        copy.seek(0)
        for line in sys.stdin:
            signal.alarm(SILENT_S)
            sys.stdout.buffer.write(copy.read(int(line)))
            sys.stdout.buffer.flush()


if __name__ == "__main__":
    gc.disable()
    actions: dict[str, Any] = {"survey": survey, "send": send}
    sys.stdout.write(f"\n{json.dumps(actions[sys.argv[1]](**json.loads(sys.stdin.readline())))}\n")
