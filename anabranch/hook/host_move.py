"""The files by which `launch --on` takes a running script to a new host. They are in the worker's own folder.

1. The launcher calls `ask`. The script gives up its host, and `answer`s how far its weights have come.
2. The launcher calls `direct`, and the script joins the host of that `destination`.

Each further host has a higher number. This module needs only the standard library.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any, NamedTuple

from anabranch._util.files import write_atomically

_FOLDER = "host-move"  # It is private, because the URL has a password.
_QUESTION = "question"
_ANSWER = "answer"
_DESTINATION = "destination"


class Question(NamedTuple):
    """The launcher's notice to a script that the host is moving. A script already at the new host ignores it."""

    host_number: int
    is_planned: bool = False  # The former host still runs, and can merge the last work.


class WeightsReport(NamedTuple):
    """How far a script has trained, as it reports when the host moves. The job continues from the greatest one."""

    position: int  # the loop's batches or the trainer's steps whose training its weights have
    is_training: bool  # Otherwise it is a spare, which lacks the work that was not merged yet.
    is_trainer: bool = False  # A checkpoint of the former host can continue its job too.
    is_enough: bool = True  # It has recent weights, and the best ones if the script may want those.


class Destination(NamedTuple):
    """The new host that a running script must join after the host has moved."""

    url: str
    supplies_model: bool  # Otherwise the host has the job already.
    workers: int  # that move, with this one
    host_number: int
    is_restored: bool = False  # The host has a checkpoint of the former one, with its facts and its numbers of jobs.


def clear(own_folder: str) -> None:
    """Forget an earlier script's move."""
    shutil.rmtree(Path(own_folder, _FOLDER), ignore_errors=True)


def ask(own_folder: str, question: Question) -> None:
    """The launcher repeats the question to learn whether the script is still in its job."""
    Path(own_folder, _FOLDER, _ANSWER).unlink(missing_ok=True)
    _write(own_folder, _QUESTION, question)


def read_question(own_folder: str) -> Question | None:
    fields = _read(own_folder, _QUESTION)
    return Question(*fields) if fields else None


def answer(own_folder: str, report: WeightsReport) -> None:
    Path(own_folder, _FOLDER, _QUESTION).unlink(missing_ok=True)
    _write(own_folder, _ANSWER, report)


def read_answer(own_folder: str) -> WeightsReport | None:
    fields = _read(own_folder, _ANSWER)
    return WeightsReport(*fields) if fields else None


def direct(own_folder: str, to: Destination) -> None:
    """The file stays, because the program's later jobs need the URL too."""
    _write(own_folder, _DESTINATION, to)


def destination(own_folder: str) -> Destination | None:
    """Return None unless the host has moved since this worker's start. Only `launch --on` gives it a folder."""
    fields = _read(own_folder, _DESTINATION) if own_folder else []
    return Destination(*fields) if fields else None


def _write(own_folder: str, name: str, fields: tuple[Any, ...]) -> None:
    folder = Path(own_folder, _FOLDER)
    folder.mkdir(mode=0o700, exist_ok=True)
    write_atomically(folder / name, json.dumps(fields))


def _read(own_folder: str, name: str) -> list[Any]:
    try:
        return list(json.loads(Path(own_folder, _FOLDER, name).read_bytes()))
    except FileNotFoundError:
        return []
