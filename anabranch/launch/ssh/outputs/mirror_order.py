"""Decides which of a running script's files come home next, and which must come together. There is no I/O here.

A checkpoint is a folder such as `checkpoint-500`, or the files that a script has saved together in one folder, such
as `model.pt` and `optimizer.pt`. A part of one would make the script resume wrongly, so it comes whole or not at all.
"""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from itertools import pairwise

from anabranch.launch.hook.machine_paths import is_weights
from anabranch.launch.ssh.remote.finished_files import is_growing
from anabranch.launch.ssh.remote.folder import ancestry

#: A script may pause between two files of a checkpoint, as to copy the optimizer's state from the GPU. A checkpoint
#: is complete once it has not changed for this time, and for as long as writing it at this rate takes.
QUIET_S = 0.5
FOLDER_QUIET_S = 5.0
WRITE_BYTES_PER_S = 100e6
MAX_QUIET_S = 60.0
OTHER_BYTES = 16e6  # Once a round has so many of checkpoints, or of other files, it takes no more of them.

_CHECKPOINT_FOLDER = re.compile(r"(checkpoint|ckpt|epoch|step|iter)[-_=]?\d+(\.tmp)?$|-state$")
_COMPANIONS = (".json", ".yaml", ".yml")
_TEMPORARY = re.compile(r"(^|/)(\.[^/]*$|tmp[-_]checkpoint)|\.(tmp|temp|part|partial|incomplete|lock)(\.\w+)?(/|$)")


@dataclass(frozen=True)
class WrittenFile:
    """A file that the script has written. `remote/finished_files.py` sends the fields under these names."""

    size: int
    mtime_ns: int
    age_s: float
    is_early: bool = False  # It is from before the training.
    is_open: bool = False
    is_leftover: bool = False  # It is from an earlier start of the script, which may have been killed while it wrote.


def checkpoints(files: Mapping[str, WrittenFile]) -> list[list[str]]:
    """Group the files of the checkpoints, the newest first."""
    groups: dict[tuple[str, int], list[str]] = defaultdict(list)
    versions: dict[tuple[str, str], int] = defaultdict(int)
    for name in sorted(files, key=lambda name: files[name].age_s):
        folder = checkpoint_folder(name)
        if is_growing(name):
            continue
        if folder:
            groups[folder, 0].append(name)
        elif is_weights(name) or (name.endswith(_COMPANIONS) and not files[name].is_open):
            folder, last_part = os.path.split(name)
            series = (folder, re.sub(r"\d+", "0", last_part))  # The newest `epoch_N.pt` goes with `last.pt`.
            groups[folder, versions[series]].append(name)
            versions[series] += 1
    saves = [part for group in groups.values() for part in _split_by_time(files, group)]
    saves.sort(key=lambda group: files[group[0]].age_s)
    return [group for group in saves if any(map(is_weights, group)) or _is_named_checkpoint(group[0])]


def _split_by_time(files: Mapping[str, WrittenFile], group: list[str]) -> list[list[str]]:
    """A `losses.pkl` that changes all the time must not hold back the `last.pt` beside it."""
    parts = [[group[0]]]
    for newer, name in pairwise(group):
        writing_s = 10 * files[newer].size / WRITE_BYTES_PER_S  # even on a slow disk
        if files[name].age_s - files[newer].age_s > MAX_QUIET_S + writing_s:
            parts.append([])
        parts[-1].append(name)
    return parts


def superseded(deleted_ns: Mapping[str, int], files: Mapping[str, WrittenFile], arrived: set[str]) -> list[str]:
    """Return those of the script's deleted files, given with their times, that a later checkpoint here replaces."""
    newest_ns: dict[str, int] = {}
    for group in checkpoints(files):
        if arrived.issuperset(group):
            largest = max(group, key=lambda name: files[name].size)
            newest_ns.setdefault(_home_of(largest), files[largest].mtime_ns)
    return [name for name, mtime_ns in deleted_ns.items() if newest_ns.get(_home_of(name), 0) > mtime_ns]


def _home_of(name: str) -> str:
    return os.path.dirname(checkpoint_folder(name) or name)


def checkpoint_folder(name: str) -> str:
    """Return the checkpoint's folder that has this file directly or in a subfolder, or ""."""
    folders = [folder for folder in ancestry(name)[-3:-1] if _CHECKPOINT_FOLDER.search(os.path.basename(folder))]
    return folders[-1] if folders else ""


def _is_named_checkpoint(name: str) -> bool:
    return os.path.basename(checkpoint_folder(name)).startswith("checkpoint")


def next_groups(files: Mapping[str, WrittenFile], absent: Collection[str]) -> list[list[str]]:
    """Return the `absent` files of the newest finished checkpoints, and then some samples and logs."""
    saved = checkpoints(files)
    groups = []
    for group in saved:
        wanted = [name for name in group if name in absent and not files[name].is_leftover]
        if wanted and _is_finished(files, group, saved[0]) and not all(map(_is_temporary, wanted)):
            groups.append([name for name in wanted if not _is_temporary(name)])
        if sum(files[name].size for chosen in groups for name in chosen) >= OTHER_BYTES:
            break
    others = []
    size = 0
    in_checkpoints = {name for group in saved for name in group}
    for name in sorted(set(absent) - in_checkpoints, key=lambda name: files[name].age_s):
        file = files[name]
        is_finished = not (file.is_open or file.is_leftover) and file.age_s >= QUIET_S
        if size < OTHER_BYTES and not _is_temporary(name) and (is_finished or is_growing(name)):
            others.append(name)
            size += file.size
    return [*groups, others] if others else groups


def _is_temporary(name: str) -> bool:
    return _TEMPORARY.search("/".join(name.split("/")[-2:])) is not None


def _is_finished(files: Mapping[str, WrittenFile], group: list[str], newest: list[str]) -> bool:
    if any(files[name].is_open and not name.endswith((".txt", ".csv", ".jsonl")) for name in group):
        return False
    folder = checkpoint_folder(group[0])
    later = checkpoint_folder(newest[0])
    if folder and later not in ("", folder) and os.path.dirname(later) == os.path.dirname(folder):
        return True  # The script has begun the next one.
    weights = [files[name] for name in group if is_weights(name)]
    writing_s = sum(file.size for file in weights) / WRITE_BYTES_PER_S
    quiet_s = min((FOLDER_QUIET_S if folder else QUIET_S) + writing_s, MAX_QUIET_S)
    return bool(weights) and min(file.age_s for file in weights) >= quiet_s
