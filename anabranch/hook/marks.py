"""Empty files by which a worker of `launch --on` tells its launcher what has happened.

They are in the worker's own folder. The keeper deletes them before each start, and reports them with the exit status.
This module needs only the standard library.
"""

from __future__ import annotations

import io
import json
import math
import os
import shutil
from contextlib import suppress
from pathlib import Path

from anabranch.hook import timeline
from anabranch.hook.file_layout import FileLayout
from anabranch.hook.file_stamps import stamp
from anabranch.hook.startup.sitecustomize import VARIABLE

RUNNING = "running"  # The keeper's command has not ended.
JOINED = "joined"  # The script has joined a job.
TRAINED = "trained"  # It has the result of the last job that it joined.
NOT_THE_WRITER = "not-the-writer"  # `job.is_writer` was False when the script last asked.
DECIDES = "decides"  # Of the workers that run an unchanged loop, this one's files count.
MISSED_PAUSES = "missed-pauses"  # It has a gap: its loop has evaluated or saved without the weights of that time.
CATCHING_UP = "catching-up"  # Its script is retracing the past, so its files are older than the job.
CAUGHT_UP = "caught-up"  # The timeline gets this event when that mark is removed.
OWN_CHECKPOINTS = "own-checkpoints"  # The script can continue only from the files that it writes itself.
SAVED = "saved"  # It has saved a file since it joined, by a function that `path_functions.py` lists.
SAVING = "saving"  # Its current save is known to be incomplete (`save_tracker.py`).
FOLLOWS_HOST = "follows-host"  # Its trainer can keep running while the host moves.
LEFT_BEHIND = "left-behind"  # It has not managed that, and must be started again.
NEEDS_ALL_GPUS = "needs-all-gpus"
NEEDS_OUTPUTS = "needs-outputs"  # It has tried to read a placeholder.
SKIPPED_PUSH = "skipped-push"  # Its latest push to the Hub was not made.
REPEATED_UPLOAD = "repeated-upload"  # Its latest upload has the weights of an earlier pause (`other_uploads.py`).
STANDS_BY = "stands-by"  # Another worker writes the job's run in a tracker.
#: The job's uploads are complete only if another worker finishes.
LEFT_UPLOADS = frozenset({SKIPPED_PUSH, STANDS_BY})
#: The script cannot go on as it was started.
HALTING = frozenset({NEEDS_ALL_GPUS, NEEDS_OUTPUTS})

#: This file outlasts restarts. It has the stamps of the project's files, and so separates downloads from outputs.
FIRST_JOIN = "first-join"
#: This file outlasts restarts too. It lists the folders in which the script has saved files.
SAVE_FOLDERS = "save-folders.jsonl"
#: This file outlasts restarts too. It has the notes of `lookups.py`.
LOOKUPS = "lookups.jsonl"
#: The content of a file that stands in for an earlier output. No format accepts it.
PLACEHOLDER = b"\0\xffAnabranch has not uploaded this output of an earlier launch. --send PATH does.\n"
#: This placeholder has the same length, and stands for an output that the user has not allowed to travel.
NAME_ONLY = PLACEHOLDER.replace(b"\xff", b"\xfe")
#: A placeholder has this access time until any program reads it.
UNREAD_NS = 10**18

_FOLDER = "marks"
_NOTES = "notes.jsonl"
_DISCARDED = "discarded.jsonl"


def add(own_folder: str, mark: str) -> None:
    """Leave a mark. This never fails."""
    with suppress(OSError):  # On a full disk, the launcher reports that instead.
        Path(own_folder, _FOLDER).mkdir(exist_ok=True)
        is_new = not os.path.lexists(Path(own_folder, _FOLDER, mark))
        if is_new and mark in (RUNNING, MISSED_PAUSES, CATCHING_UP):
            timeline.add(own_folder, mark)
        Path(own_folder, _FOLDER, mark).touch()


def remove(own_folder: str, mark: str) -> None:
    """Withdraw a mark. The end of `CATCHING_UP` also enters the timeline."""
    with suppress(OSError):
        Path(own_folder, _FOLDER, mark).unlink()
        if mark == CATCHING_UP:
            timeline.add(own_folder, CAUGHT_UP)


def set_own(mark: str, *, is_set: bool) -> None:
    """Leave or remove a mark of the worker whose script this process is, if there is one."""
    own_folder = _own_folder()
    if own_folder and is_set:
        add(own_folder, mark)
    elif own_folder:
        remove(own_folder, mark)


def _own_folder() -> str:
    return str(json.loads(os.environ.get(VARIABLE) or "{}").get("own_folder", ""))


def clear(own_folder: str) -> None:
    """Delete all marks and notes."""
    if SAVING in read(own_folder):
        timeline.add(own_folder, timeline.TORN)
    shutil.rmtree(Path(own_folder, _FOLDER), ignore_errors=True)
    for name in (_NOTES, _DISCARDED):
        with suppress(OSError):
            Path(own_folder, name).unlink()


def read(own_folder: str) -> set[str]:
    """Return the marks that the worker has left since its last start."""
    try:
        return set(os.listdir(Path(own_folder, _FOLDER)))
    except FileNotFoundError:
        return set()


def add_note(own_folder: str, message: str) -> None:
    """Record that a message concerns the worker's files. The launcher repeats it if it takes the results here."""
    _append(Path(own_folder, _NOTES), message)


def read_notes(own_folder: str) -> list[str]:
    """Return the messages that `add_note` has recorded since the last start."""
    return _read_lines(Path(own_folder, _NOTES))


def note_discarded(path: str) -> None:
    """Record that this process's script has no more use for a checkpoint, whichever worker has saved it."""
    own_folder = _own_folder()
    if own_folder:
        _append(Path(own_folder, _DISCARDED), FileLayout.read(own_folder).name_of(os.path.abspath(path)))


def read_discarded(own_folder: str) -> list[str]:
    """Return the files and folders that `note_discarded` has recorded since the last start."""
    return _read_lines(Path(own_folder, _DISCARDED))


def add_save_folder(own_folder: str, folder: str) -> None:
    """Record that the script saves a file in this folder, which may lie outside the project."""
    _append(Path(own_folder, SAVE_FOLDERS), folder)
    add(own_folder, SAVED)


def read_save_folders(own_folder: str) -> list[str]:
    """Return the folders that `add_save_folder` has recorded in this launch."""
    return _read_lines(Path(own_folder, SAVE_FOLDERS))


def _append(path: Path, text: str) -> None:
    with suppress(OSError), path.open("a", encoding="ascii") as file:
        file.write(json.dumps(text) + "\n")


def _read_lines(path: Path) -> list[str]:
    """A full disk may have cut the last line short."""
    texts = []
    with suppress(OSError, ValueError):
        for line in path.read_bytes().splitlines():
            texts.append(json.loads(line))
    return texts


def note_join(own_folder: str) -> None:
    """Record that the script has joined a job, whose result it does not have yet."""
    remove(own_folder, TRAINED)
    add(own_folder, JOINED)
    note_first_join(own_folder)


def note_first_join(own_folder: str) -> None:
    """Store the stamps of the project's files, unless an earlier join has done so."""
    with suppress(OSError), Path(own_folder, FIRST_JOIN).open("x") as file:
        files = FileLayout.read(own_folder).files(skips_data=True)
        json.dump({name: stamp(status) for name, status in files.items()}, file)


def first_joined_at(own_folder: str) -> float:
    """Return the Unix time of `note_first_join`, which is infinite if no script has joined."""
    with suppress(FileNotFoundError):
        return Path(own_folder, FIRST_JOIN).stat().st_mtime
    return math.inf


def changed_ns(own_folder: str) -> int:
    """Return when a mark last came or went, as `RUNNING` does at the script's end, or 0."""
    with suppress(FileNotFoundError):
        return Path(own_folder, _FOLDER).stat().st_mtime_ns
    return 0


def stamps_at_first_join(own_folder: str) -> dict[str, list[int]] | None:
    """Return the stamps that `note_first_join` has stored.

    Return None if no script has joined. After a failed write, no file counts as earlier than the training.
    """
    try:
        return dict(json.loads(Path(own_folder, FIRST_JOIN).read_bytes()))
    except FileNotFoundError:
        return None
    except ValueError:
        return {}


def is_placeholder(path: str | bytes | os.PathLike[str]) -> bool:
    """Whether a file stands in for an earlier output.

    This avoids `open`, which a launched script has replaced by a function that calls this one. On Linux, it also
    leaves the access time as it is.
    """
    with suppress(OSError, ValueError):
        if not os.path.lexists(path) or os.stat(path).st_size != len(PLACEHOLDER):
            return False
        flags = getattr(os, "O_NOATIME", 0)
        with io.FileIO(path, opener=lambda name, usual: os.open(name, usual | flags)) as file:
            return file.read() in (PLACEHOLDER, NAME_ONLY)
    return False
