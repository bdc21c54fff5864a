"""Says of each file that a script has written to which save it belongs, and how far it can be trusted.

A *save* is all that the script has written between two optimizer steps, apart from its logs. It is finished once a
further step has followed, or once the script has written nothing for `QUIET_S`, as in a long evaluation. The steps
come from `hook/timeline.py`, so a checkpoint's files may have any names and any writer.
"""

from __future__ import annotations

import glob
import json
import math
import os
import stat
import time
import zipfile
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from anabranch.hook import marks, timeline
from anabranch.hook.file_layout import FileLayout
from anabranch.hook.file_stamps import is_unchanged
from anabranch.hook.machine_paths import is_log, is_weights
from anabranch.hook.save_tracker import MAX_EVENTS

QUIET_S = 60.0
SLOW_DISK_BYTES_PER_S = 10e6
OPEN_S = 10.0  # Without /proc, a file counts as open for so long after its last change.

_MAX_HEADER_BYTES = 1 << 27


@dataclass
class WrittenFile:
    """The metadata of one version of a file that a script has written. It is sent with these fields."""

    size: int
    mtime_ns: int
    age_s: float  # of its save. Ages can be compared between machines whose clocks differ.
    save_ns: int = 0  # identifies its save, by the time of that one's last file
    start_ns: int = 0  # identifies the start of the script that has written it
    writes: int = 0  # how often that start has written this file, or 0 if that is unknown
    is_early: bool = False  # It is from before the training.
    is_log: bool = False  # It grows through many steps, and is useful at any length.
    is_open: bool = False
    is_finished: bool = True  # Its save is.
    is_torn: bool = False  # The script has ended while it wrote or overwrote that save.
    is_leftover: bool = False  # The script has been started again since.
    has_gap: bool = False  # The script had missed a pause by then.
    is_false: bool = False  # It is from such a pause, and so has the weights of another time.
    is_replayed: bool = False  # It has the weights of its own time, but not the optimizer's state.
    is_behind: bool = False  # That catching up has not ended, so the job has later versions.


class WriteHistory:
    """A worker's log of steps and saves. Read it before listing the files, so that its steps vouch for them."""

    def __init__(self, place: str, *, has_failed: bool = False) -> None:
        self.steps_ns = timeline.steps_ns(place)
        self.appended: set[str] = set()
        self.writes: dict[str, list[timeline.Event]] = defaultdict(list)
        self.times_ns: dict[str, list[int]] = defaultdict(list)  # of the other events, by their kind
        self.has_failed = has_failed
        for event in timeline.events(place):
            if event.kind == timeline.APPENDED:
                self.appended.add(event.name)
            elif event.name:
                self.writes[event.name].append(event)
            else:
                self.times_ns[event.kind].append(event.at_ns)
        self.starts_ns = self.times_ns[marks.RUNNING]
        self.is_torn_now = has_failed and marks.SAVING in marks.read(place)
        self.boundaries_ns = sorted([*self.steps_ns, *self.starts_ns, *self.times_ns[marks.CAUGHT_UP]])

    def before(self, kind: str, at_ns: int) -> int:
        """Return the time of the last such event up to then, or -1."""
        index = bisect_right(self.times_ns[kind], at_ns)
        return self.times_ns[kind][index - 1] if index else -1

    def after(self, kind: str, at_ns: int) -> float:
        """Return the time of the first such event from then on, or infinity."""
        index = bisect_left(self.times_ns[kind], at_ns)
        return self.times_ns[kind][index] if index < len(self.times_ns[kind]) else math.inf

    def next_boundary(self, at_ns: int) -> float:
        """The clock is coarse, so a step at a file's very time may have come before it."""
        index = bisect_right(self.boundaries_ns, at_ns)
        return self.boundaries_ns[index] if index < len(self.boundaries_ns) else math.inf


def describe(place: str, changed: Mapping[str, os.stat_result], history: WriteHistory) -> dict[str, WrittenFile]:
    """Describe those of the new or changed files that may come back."""
    layout = FileLayout.read(place)
    early = marks.stamps_at_first_join(place) or {}
    writing = _open_for_writing() if marks.RUNNING in marks.read(place) else set()
    now = time.time()
    files = {}
    for name, status in changed.items():
        path = layout.path_of(name)
        if not layout.comes_back(name) or (stat.S_ISREG(status.st_mode) and marks.is_placeholder(path)):
            continue
        file = WrittenFile(status.st_size, status.st_mtime_ns, now - status.st_mtime, status.st_mtime_ns)
        file.is_early = is_unchanged(status, early.get(name))
        file.is_open = file.age_s < OPEN_S if writing is None else (status.st_dev, status.st_ino) in writing
        has_stayed_open = file.is_open and writing is not None and _is_plain_text(path)
        file.is_log = not is_weights(name) and (name in history.appended or has_stayed_open or is_log(name))
        is_old_copy = history.before(marks.RUNNING, status.st_mtime_ns) < 0  # as `shutil.copy2` makes one
        _add_origin(name, file, status.st_ctime_ns if is_old_copy else status.st_mtime_ns, history)
        files[name] = file
    saves = _group(files, history)
    for save in saves:
        last = files[save[-1]]
        is_over = history.next_boundary(last.mtime_ns) < math.inf or last.age_s >= QUIET_S or last.is_early
        is_finished = is_over and not any(files[name].is_open and is_weights(name) for name in save)
        for name in save:
            files[name].is_finished = is_finished
            files[name].save_ns = last.mtime_ns
            files[name].age_s = last.age_s
    _find_torn(layout, files, saves, history)
    return files


def _add_origin(name: str, file: WrittenFile, at_ns: int, history: WriteHistory) -> None:
    """Fill in which start of the script has written the file, and whether its worker was catching up then."""
    file.start_ns = max(history.before(marks.RUNNING, at_ns), 0)
    end_ns = history.after(marks.RUNNING, at_ns + 1)
    file.is_leftover = end_ns < math.inf
    file.has_gap = history.before(marks.MISSED_PAUSES, at_ns) >= file.start_ns
    writes = sum(file.start_ns <= event.at_ns < end_ns for event in history.writes.get(name, ()))
    file.writes = writes if writes < MAX_EVENTS else 0
    catching_up_ns = history.before(marks.CATCHING_UP, at_ns)
    if catching_up_ns >= file.start_ns:
        caught_up_ns = history.after(marks.CAUGHT_UP, catching_up_ns)
        file.is_replayed = at_ns <= caught_up_ns
        file.is_behind = caught_up_ns >= end_ns
    doubt_ns = history.before(timeline.DOUBTFUL, at_ns)
    if file.has_gap and doubt_ns >= file.start_ns and not file.is_log:
        false_until_ns = min(history.after(timeline.WERE_FALSE, doubt_ns), end_ns)
        file.is_false = at_ns < false_until_ns <= history.after(timeline.WERE_TRUE, doubt_ns)


def _group(files: Mapping[str, WrittenFile], history: WriteHistory) -> list[list[str]]:
    """Return the saves and their files, both in the order of writing."""
    saves: list[list[str]] = []
    previous = None
    for name in sorted(files, key=lambda name: (files[name].mtime_ns, not files[name].is_early)):
        file = files[name]
        if file.is_log:
            continue
        if previous is None or _are_apart(previous, file, history):
            saves.append([])
        saves[-1].append(name)
        previous = file
    return saves


def _are_apart(previous: WrittenFile, file: WrittenFile, history: WriteHistory) -> bool:
    pause_s = (file.mtime_ns - previous.mtime_ns) / 1e9 - file.size / SLOW_DISK_BYTES_PER_S
    has_stepped = history.next_boundary(previous.mtime_ns) < file.mtime_ns
    return has_stepped or pause_s >= QUIET_S or previous.is_early != file.is_early


def _find_torn(
    layout: FileLayout, files: Mapping[str, WrittenFile], saves: list[list[str]], history: WriteHistory
) -> None:
    """Mark each start's last save if it is incomplete, and the rest of the save that it has begun to overwrite."""
    for save in {files[save[-1]].start_ns: save for save in saves}.values():
        last = files[save[-1]]
        end_ns = history.after(marks.RUNNING, last.start_ns + 1)
        if last.is_early or not (last.is_leftover or history.has_failed):
            continue
        was_saving = (
            history.after(timeline.TORN, last.mtime_ns) <= end_ns if last.is_leftover else history.is_torn_now
        )
        lacks_a_file = was_saving and history.next_boundary(last.mtime_ns) >= end_ns
        if not lacks_a_file and not any(is_cut_short(layout.path_of(name)) for name in save):
            continue
        overwritten = {(os.path.dirname(name), _overwritten_save(name, history)) for name in save}
        members = set(save)
        for name, file in files.items():
            is_rest = (os.path.dirname(name), history.next_boundary(file.mtime_ns)) in overwritten
            file.is_torn |= name in members or (is_rest and not file.is_log)


def _overwritten_save(name: str, history: WriteHistory) -> float | None:
    """Return the boundary behind the save whose version of a file the latest one has destroyed."""
    first_writes: dict[float, str] = {}
    for event in history.writes.get(name, ()):
        first_writes.setdefault(history.next_boundary(event.at_ns), event.kind)
    boundaries = list(first_writes)
    return boundaries[-2] if len(boundaries) > 1 and first_writes[boundaries[-1]] == timeline.OVERWROTE else None


def _is_plain_text(path: str) -> bool:
    """The beginning of a structured file is of no use."""
    if path.endswith((".json", ".yaml", ".yml")):
        return False
    with suppress(OSError), open(path, "rb") as file:
        start = file.read(1024)
        return b"\n" in start and b"\0" not in start
    return False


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
        except ValueError, TypeError, LookupError:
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
