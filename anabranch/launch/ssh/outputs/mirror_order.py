"""Decides which of a running script's files come home next. There is no I/O here.

A part of a checkpoint would make the script resume wrongly, so each save (`remote/written_files.py`) comes whole.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Collection, Mapping

from anabranch.hook.machine_paths import is_weights
from anabranch.launch.ssh.remote.written_files import WrittenFile

OTHER_BYTES = 16e6  # Once a round has so many of older checkpoints, or of other files, it takes no more of them.
COMPANION_BYTES = 16e6


def next_groups(files: Mapping[str, WrittenFile], absent: Collection[str]) -> list[list[str]]:
    """Return the `absent` files of the newest finished checkpoint, of the oldest ones, of other saves, and the logs.

    A slow link never catches up with the newest checkpoints, and the oldest that a script keeps is often its best.
    """
    by_time: dict[int, list[str]] = defaultdict(list)
    for name in sorted(absent):
        file = files[name]
        if file.is_finished and not (file.is_log or file.is_open):
            by_time[file.save_ns].append(name)
    saves = [by_time[save_ns] for save_ns in sorted(by_time, reverse=True)]
    checkpoints = [save for save in saves if any(map(is_weights, save))]
    others = [save for save in saves if not any(map(is_weights, save))]
    groups = []
    for chosen in (checkpoints[:1], checkpoints[:0:-1]):
        group = _first_bytes(files, chosen)
        folders = {os.path.dirname(name) for name in group}
        # A script may write a checkpoint's settings only once, or copy them with their old time.
        beside = [save for save in others if any(os.path.dirname(name) in folders for name in save)]
        if sum(files[name].size for save in beside for name in save) < COMPANION_BYTES:
            group += [name for save in beside for name in save]
            others = [save for save in others if all(os.path.dirname(name) not in folders for name in save)]
        groups.append(group)
    groups.append(_first_bytes(files, others))
    groups.append(sorted(name for name in absent if files[name].is_log))
    return [group for group in groups if group]


def _first_bytes(files: Mapping[str, WrittenFile], saves: list[list[str]]) -> list[str]:
    names = []
    size = 0
    for save in saves:
        if size < OTHER_BYTES:
            names += save
            size += sum(files[name].size for name in save)
    return names


def superseded(deleted: Mapping[str, WrittenFile], files: Mapping[str, WrittenFile], arrived: set[str]) -> list[str]:
    """Return the script's deleted files whose successor is here: the next save with weights of a similar size."""
    saves: dict[int, list[str]] = defaultdict(list)
    for name, file in deleted.items():
        saves[file.save_ns].append(name)
    names = []
    for save_ns, save in saves.items():
        largest = max(save, key=lambda name: deleted[name].size)
        top = os.path.dirname(common_folder(save))
        later = {
            name: file.save_ns
            for name, file in files.items()
            if file.save_ns > save_ns and name.startswith(top) and _is_alike(name, file, largest, deleted[largest])
        }
        next_ns = min(later.values(), default=None)
        if later and arrived.issuperset(name for name in later if later[name] == next_ns):
            names += save
    return names


def common_folder(names: Collection[str]) -> str:
    if len({os.path.isabs(name) for name in names}) > 1:
        return ""
    return os.path.commonpath([os.path.dirname(name) for name in names])


def _is_alike(name: str, file: WrittenFile, earlier_name: str, earlier: WrittenFile) -> bool:
    return is_weights(name) == is_weights(earlier_name) and not file.is_log and 2 * file.size >= earlier.size
