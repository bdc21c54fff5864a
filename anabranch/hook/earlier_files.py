"""Keeps the files of a script's earlier start out of its sight, from its restart until it has rejoined its job.

A script that found its own outputs would take another path than the other workers: it might resume from them,
refuse its output folder, or choose another one. `launch/ssh/remote/restart.py` therefore moves them to the folder
`earlier` in the worker's own. Each file is in one of its two places however a process ends.

This module needs only the standard library.
"""

from __future__ import annotations

import inspect
import json
import math
import os
import re
import shutil
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from anabranch._util.files import write_atomically
from anabranch.hook import marks, timeline
from anabranch.hook.file_layout import FileLayout
from anabranch.hook.file_stamps import files_in, is_unchanged
from anabranch.hook.machine_paths import is_log

_FOLDER = "earlier"
_ORIGINALS = "earlier-originals"  # the stamps of the project's own files, which have taken the places of some
_TABLES = (".csv", ".tsv", ".jsonl", ".txt")
_TIME = re.compile(rb"\d{4}-\d\d-\d\d[T ][\d:.,]+|\b1\d{9}(\.\d+)?")  # at which a row was written
_NUMBER = re.compile(rb"(?<![\w@/-])\d")
_TRAINER = "trainer"  # This folder has a file for each job that the script has finished, named by their order.
_FOLLOWER = "follower"  # With this file, the script needs its own files only if no other worker trains.


def note_needs(own_folder: str, *, needs_own_files: bool, only_without_peer: bool = False) -> None:
    """Record whether the script can continue only from its own checkpoint, as an unchanged loop does.

    A loop with a loader needs that `only_without_peer`. If it resumed, its loader would have another order than the
    running job's, so it must begin anew and catch up.
    """
    with suppress(OSError):
        Path(own_folder, _FOLLOWER).unlink(missing_ok=True)
        if only_without_peer:
            Path(own_folder, _FOLLOWER).touch()
    if needs_own_files:
        shutil.rmtree(Path(own_folder, _TRAINER), ignore_errors=True)
    else:
        with suppress(OSError):
            Path(own_folder, _TRAINER).mkdir()


def note_finished_job(own_folder: str, index: int) -> None:
    """Record when the script has first finished the job that follows so many others."""
    with suppress(OSError):
        Path(own_folder, _TRAINER, str(index)).touch(exist_ok=False)


def may_set_aside(own_folder: str, *, has_peer: bool) -> bool:
    """The script `has_peer` if another worker runs that has begun among the launch's first files."""
    if has_peer and Path(own_folder, _FOLLOWER).exists():
        return True
    return Path(own_folder, _TRAINER).is_dir() or marks.stamps_at_first_join(own_folder) is None


def set_aside(own_folder: str, names: Iterable[str], originals: Mapping[str, list[list[int]]]) -> None:
    """Move files out of the tree. `originals` has the stamps of those that may then get their places."""
    layout = FileLayout.read(own_folder)
    by_path = {layout.path_of(name): stamps for name, stamps in originals.items()}
    write_atomically(Path(own_folder, _ORIGINALS), json.dumps(by_path))
    for path in map(layout.path_of, names):
        _move(path, f"{own_folder}/{_FOLDER}{path.removeprefix(layout.tree)}")


def put_back_for_job(own_folder: str, index: int) -> None:
    """Return the files up to the end of the job that the script is joining, after so many others.

    The logs stay aside, because the script writes them again as it passes through the job's earlier steps.
    """
    finished = os.path.join(own_folder, _TRAINER, str(index))
    until_ns = os.stat(finished).st_mtime_ns if os.path.lexists(finished) else math.inf
    put_back(own_folder, until_ns, with_logs=False)


def put_back(own_folder: str, until_ns: float = math.inf, *, with_logs: bool = True) -> None:
    """Return the files whose places the script has not taken again, and the rows that its tables lack.

    The other files stay until the launch is over.
    """
    aside = dict(files_in(f"{own_folder}/{_FOLDER}"))
    if not aside:
        return
    tree = FileLayout.read(own_folder).tree
    originals = json.loads(Path(own_folder, _ORIGINALS).read_bytes())
    for name in sorted(aside, key=lambda name: aside[name].st_mtime_ns):  # A tool may sort its folders by time.
        path = f"{tree}/{name}"
        is_due = aside[name].st_mtime_ns <= until_ns and (with_logs or not is_log(name))
        if is_due and _is_free(path, originals.get(path, [])):
            with suppress(FileExistsError, IsADirectoryError, NotADirectoryError):  # Its folder is a file now.
                _move(f"{own_folder}/{_FOLDER}/{name}", path)
    if with_logs:
        _complete_tables(own_folder)


def _complete_tables(own_folder: str) -> None:
    """A restarted script makes none of the job's earlier evaluations, and so appends no rows for them."""
    layout = FileLayout.read(own_folder)
    for name in {event.name for event in timeline.events(own_folder) if event.kind == timeline.APPENDED}:
        table = Path(layout.path_of(name))
        earlier = Path(f"{own_folder}/{_FOLDER}{str(table).removeprefix(layout.tree)}")
        if name.endswith(_TABLES) and earlier.is_file() and table.is_file():
            rows = _joined(earlier.read_bytes(), table.read_bytes())
            if rows is not None:
                write_atomically(table, rows)
                earlier.unlink()


def _joined(earlier: bytes, later: bytes) -> bytes | None:
    """Return the earlier rows and then the new ones, or None if the later table lacks none or has other columns."""
    before = [line for line in earlier.splitlines(keepends=True) if line.endswith(b"\n")]
    after = later.splitlines(keepends=True)
    known = Counter(_TIME.sub(b"", line) for line in before)
    new = []
    for line in after:
        row = _TIME.sub(b"", line)
        known[row] -= 1
        if known[row] < 0:
            new.append(line)
    has_other_header = bool(before and new) and new[0] is after[0] and not _NUMBER.search(after[0] + before[0])
    return None if has_other_header or not +known else b"".join([*before, *new])


def clear(own_folder: str) -> None:
    """Forget an earlier launch."""
    shutil.rmtree(Path(own_folder, _FOLDER), ignore_errors=True)
    note_needs(own_folder, needs_own_files=True)


def _is_free(path: str, original_stamps: list[list[int]]) -> bool:
    if not os.path.lexists(path) or marks.is_placeholder(path):
        return True
    return any(is_unchanged(os.lstat(path), stamp) for stamp in original_stamps)


def _move(source: str, target: str) -> None:
    os.makedirs(os.path.dirname(target), exist_ok=True)
    inspect.unwrap(os.replace)(source, target)  # `file_wrappers.py` would take this for a save.
