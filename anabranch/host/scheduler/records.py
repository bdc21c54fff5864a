"""The jobs of a run directory. `jobs/N/summary.json` describes job N, and the highest number is the current job.

The current job's files are where a run with one job has them. To make room for the next job:

1. `write` stores the job's final state and marks its summary as closed. From here on, a restart completes the move.
2. `move_files` moves its checkpoints, event log and journal to `jobs/N`, which is then a run directory for `export`,
   `checkpoints` and `replay`.
3. The host replaces the run on the server, and writes the next job's summary.
"""

from __future__ import annotations

import os
import shlex
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel, ValidationError

from anabranch.checkpoints import lookup
from anabranch.checkpoints.location import FOLDER, below, open_place
from anabranch.errors import CheckpointError, UsageError
from anabranch.host.run_setup.remembered import Remembered
from anabranch.host.run_setup.run_directory import RunDirectory
from anabranch.identity.disclosure.outlines import sealed
from anabranch.orchestrator.replay import archive, journal
from anabranch.orchestrator.reporting import event_log
from anabranch.queue.protocol.host import Outline

JOBS = "jobs"
SUMMARY = "summary.json"
STATE = "state.msgpack"  # The last checkpoint may be older than the job's last evaluation and its end.
MAX_OUTLINES = 32

_OF_A_JOB = (FOLDER, *event_log.NAMES, journal.FOLDER, archive.FOLDER)


class Metric(BaseModel):
    """The one number by which the list of jobs shows a job's result."""

    name: str
    value: float


class JobRecord(BaseModel):
    """A job's state and results, as in its `summary.json`. It is stored, so its fields keep their names."""

    number: int
    state: Literal["training", "finished", "stopped"] = "training"
    began: float | None = None  # Unix time
    seconds: float | None = None
    speedup: float | None = None
    metric: Metric | None = None
    workers: list[str] = []
    change: str = ""  # why it is not the previous job
    curve: list[tuple[float, float]] = []  # the workers' loss, by the share of the job's tokens
    heldout: list[tuple[float, float]] = []
    exported: Literal["", "newest", "best"] = ""  # the checkpoint to export, if there is one
    outlines: list[Outline] = []  # of its scripts, as far as they differ
    task: str = ""  # that `anabranch worker` has trained instead
    sampled_s: float = 0.0  # the time behind `speedup`
    spec: dict[str, Any] | None = None  # the run's settings at the job's start; once it is closed, the next job's
    dropped: list[str] = []  # the names that stay banned in the next job
    closed: bool = False
    interrupted: bool = False  # It gave way while it had no workers, and its script can continue it.
    interruption: str = ""  # why its last worker has gone, while it is unfinished and has none
    continues: int = 0  # the interrupted job with whose checkpoints it began
    awaits_checkpoints: bool = False  # They are not copied yet.

    def shown(self, address: str, *, current: bool) -> dict[str, Any]:
        """Describe the job for the page and `anabranch jobs`. `address` is the run directory as a shell word."""
        hidden = {"exported", "outlines", "task", "sampled_s", "spec", "dropped", "closed", "awaits_checkpoints"}
        if current:
            where = address
        else:
            where = shlex.quote(os.path.join(shlex.split(address)[0], JOBS, str(self.number)))
        export = None
        if self.exported:
            export = f"anabranch export {where} weights"
            if self.exported == "best":
                export += " --best"
        is_interrupted = self.interrupted or (self.state == "training" and bool(self.interruption))
        more = {"current": current, "interrupted": is_interrupted, "settings": self._settings(), "export": export}
        return self.model_dump(mode="json", exclude=hidden) | more

    def _settings(self) -> dict[str, str]:
        if not self.outlines:
            if not self.task:
                return {}
            return {"task": self.task}
        first = self.outlines[0]
        named = {name: first.details[name] for name in ("script", "model") if name in first.details}
        steps = first.steps if first.steps > 1 else 0  # An unchanged loop's outline has 1 for its unknown length.
        sizes = {"after job": first.after, "examples": first.examples, "steps": steps, "batch": first.batch}
        return named | {name: f"{size:,}" for name, size in sizes.items() if size} | first.settings


def folder_of(directory: Path, number: int) -> Path:
    return directory / JOBS / str(number)


def read_all(directory: Path) -> list[JobRecord]:
    """Return the jobs, oldest first. The folders of earlier ones may have been deleted."""
    jobs = []
    for file in (directory / JOBS).glob(f"*/{SUMMARY}"):
        try:
            job = JobRecord.model_validate_json(file.read_text("utf-8-sig"))
        except (OSError, UnicodeDecodeError, ValidationError) as error:
            reason = _first_problem(error) if isinstance(error, ValidationError) else error
            raise UsageError(
                f"{file} cannot be read ({reason}): restore it, or move {file.parent} out of the run directory"
            ) from None
        if file.parent.name == str(job.number):  # A copy that the user keeps beside it is not a job.
            jobs.append(_migrate(job))
    return sorted(jobs, key=lambda job: job.number)


def _migrate(job: JobRecord) -> JobRecord:
    """Give a stored summary its present form, in which the outlines are sealed."""
    job.outlines = [sealed(outline) for outline in job.outlines]
    return job


def _first_problem(error: ValidationError) -> str:
    problem = error.errors()[0]
    return ": ".join(filter(None, [".".join(map(str, problem["loc"])), problem["msg"]]))


def write(directory: Path, job: JobRecord, state: bytes | None = None) -> None:
    """Store a job's summary, after its `state` if that is given. Raises `UsageError` on a full disk."""
    folder = RunDirectory(folder_of(directory, job.number))
    if state is not None:
        folder.write_bytes(STATE, state)
    folder.write(SUMMARY, job.model_dump_json())
    if not job.closed:  # `export` then finds the current job by its number too.
        Remembered(folder.path).store("checkpoints", lookup.location_of(directory.absolute()))


def move_files(directory: Path, number: int) -> None:
    """Move a closed job's files to its folder. This can be repeated after an interruption."""
    folder = folder_of(directory, number)
    remembered = Remembered(directory)
    own = Remembered(folder)
    location = remembered.text("checkpoints")
    try:
        place = open_place(location) if location else None
        if place is not None and place.identity != open_place(directory / FOLDER).identity:
            own.store("checkpoints", below(location, f"{JOBS}/{number}"))
            place.move_all(f"{JOBS}/{number}")
        else:
            own.store("checkpoints", "")
        for name in (*_OF_A_JOB, lookup.EARLIER):
            if os.path.lexists(directory / name):
                _move(directory / name, folder / name, number)
    except OSError as error:
        raise CheckpointError(
            f"job {number} could not be moved to {folder}: {error}. Nothing is lost: fix that and start `up` again"
        ) from None
    remembered.store_result([])


def _move(source: Path, target: Path, number: int) -> None:
    if source.name == FOLDER and (source.is_symlink() or source.is_mount()):  # The checkpoints stay on that disk.
        Remembered(target.parent).store("checkpoints", source.resolve() / JOBS / str(number))
        open_place(source).move_all(f"{JOBS}/{number}")
    else:
        source.replace(target)
