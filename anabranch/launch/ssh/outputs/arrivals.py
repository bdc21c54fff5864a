"""Records from where each delivered file has come, and decides what a further version may do to it.

A file's *origin* is one start of one worker's script, before or after its first missed pause. Only a file of the
same origin may destroy a delivered one, as the script would alone. Any other moves it to `others/` in the launch's
folder, because its script may not know of a better checkpoint from before its time.
"""

from __future__ import annotations

import asyncio
import json
import os
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Literal, NamedTuple

from pydantic import BaseModel, ValidationError

from anabranch.errors import UsageError
from anabranch.hook.file_stamps import stamp
from anabranch.hook.machine_paths import is_weights
from anabranch.host.run_setup.run_directory import RunDirectory
from anabranch.launch.ssh.launch_folder import LaunchFolder
from anabranch.launch.ssh.packaging import returned
from anabranch.launch.ssh.remote.store import digest_of, is_same_time
from anabranch.launch.ssh.remote.written_files import WrittenFile

#: The workers write the same checkpoint within about this time. A file that is newer by more is another checkpoint.
SAME_SAVE_S = 10.0

_FILE = "arrivals.json"


class Origin(NamedTuple):
    """The worker, and the start of its script, that has written an output file."""

    worker: str
    start_ns: int
    has_gap: bool


class FileVersion(BaseModel):
    """One worker's version of an output file. It is stored, so its fields and those of `file` keep their names."""

    worker: str
    file: WrittenFile
    saved_at: float = 0.0  # by this machine's clock, or 0 if that says nothing about the job's progress
    digest: str = ""  # of what is here
    follows_deletion: bool = False  # It has replaced nobody else's file, so it goes once its script deletes it.

    @property
    def origin(self) -> Origin:
        return Origin(self.worker, self.file.start_ns, self.file.has_gap)

    def is_same(self, other: FileVersion) -> bool:
        return self.file.size == other.file.size and is_same_time(self.file.mtime_ns, other.file.mtime_ns)

    def is_original_of(self, other: FileVersion, *, is_final: bool) -> bool:
        """Whether both are from the same point of the script, and this one is at least as true."""
        if self.origin == other.origin or self.file.has_gap or not 0 < other.file.writes == self.file.writes:
            return False
        if other.file.is_replayed:
            return True
        is_comparable = not (is_final or self.file.is_replayed or other.file.has_gap)
        return is_comparable and abs(self.saved_at - other.saved_at) < SAME_SAVE_S

    def is_newer_than(self, other: FileVersion) -> bool:
        if self.origin == other.origin:
            return self.file.mtime_ns > other.file.mtime_ns and self.saved_at > other.saved_at + SAME_SAVE_S
        return self.saved_at > other.saved_at and not other.is_original_of(self, is_final=True)


def versions_of(worker: str, described: Mapping[str, dict[str, Any]]) -> dict[str, FileVersion]:
    """Turn a machine's descriptions of a worker's files into versions, whose times are by this machine's clock."""
    now = time.time()
    files = {name: WrittenFile(**fields) for name, fields in described.items()}
    return {
        name: FileVersion(
            worker=worker, file=file, saved_at=0.0 if file.is_behind or file.is_early else now - file.age_s
        )
        for name, file in files.items()
    }


class Choice(NamedTuple):
    """A worker's output files, sorted by whether to fetch them. Those with false weights are in no part."""

    present: set[str]  # These or their originals are here.
    due: set[str]
    older: set[str]  # than the files that have their places
    torn: set[str]


class ArrivalRecord(BaseModel):
    """The record of which worker each fetched file has come from. As `arrivals.json`, it outlasts the launcher."""

    format: Literal[1] = 1
    versions: dict[str, FileVersion] = {}
    origins: list[Origin] = []  # that have a folder in `others/`
    before_gap: dict[str, str] = {}  # the files that a worker with a gap has replaced, each with that folder

    @classmethod
    def read(cls, launch_folder: LaunchFolder) -> ArrivalRecord:
        """Return the launch's record, which is empty before any file has arrived."""
        arrivals = cls()
        with suppress(OSError, ValueError, ValidationError):
            arrivals = cls.model_validate(json.loads((launch_folder.path / _FILE).read_bytes()))
        return migrate(arrivals, launch_folder)

    def store(self, launch_folder: LaunchFolder) -> None:
        content = {"format": self.format} | self.model_dump(exclude_defaults=True)
        RunDirectory(launch_folder.path).write(_FILE, json.dumps(content))

    def folder_of(self, origin: Origin) -> str:
        """Return the folder, within the launch's, for an origin's files that have no place in the project."""
        if origin not in self.origins:
            self.origins.append(origin)
        index = [other for other in self.origins if other.worker == origin.worker].index(origin)
        return f"others/{origin.worker}" + (f"-start{index + 1}" if index else "")


def migrate(arrivals: ArrivalRecord, launch_folder: LaunchFolder) -> ArrivalRecord:
    """Add the files that only `delivered.json` lists. Their worker is unknown, so they get an origin of their own."""
    for name, (size, mtime_ns, _) in launch_folder.delivered().items():
        if name not in arrivals.versions:
            arrivals.versions[name] = FileVersion(worker="earlier", file=WrittenFile(size, mtime_ns, 0.0, mtime_ns))
    return arrivals


def at_home(launch_folder: LaunchFolder, names: Iterable[str] | None = None) -> dict[str, FileVersion]:
    """Return the versions of the files that are still as this launch has delivered them."""
    versions = ArrivalRecord.read(launch_folder).versions
    return {name: versions[name] for name in launch_folder.untouched(versions if names is None else names)}


def choose(home: Mapping[str, FileVersion], offered: Mapping[str, FileVersion], *, is_final: bool = False) -> Choice:
    """Sort a worker's files. With `is_final`, its script has run to the job's end."""
    choice = Choice(set(), set(), set(), set())
    repeated = {name for name in offered.keys() & home if home[name].is_original_of(offered[name], is_final=is_final)}
    checkpoints = defaultdict(set)
    for name in filter(is_weights, offered):
        checkpoints[os.path.dirname(name), offered[name].file.save_ns].add(name)
    for name, version in offered.items():
        file = version.file
        here = home.get(name)
        is_result = is_final and not file.is_leftover
        weights = checkpoints.get((os.path.dirname(name), file.save_ns))
        goes_with_originals = weights is not None and weights <= repeated and not (is_result or file.is_log)
        if here is not None and (here.is_same(version) or name in repeated or goes_with_originals):
            choice.present.add(name)
        elif file.is_torn:
            choice.torn.add(name)
        elif file.is_false and not is_result:
            continue
        elif here is None or is_result or not here.is_newer_than(version):
            choice.due.add(name)
        elif not file.is_behind:
            choice.older.add(name)
    return choice


def note_delivered(launch_folder: LaunchFolder, names: Iterable[str]) -> None:
    """Record that these files have reached the project, for this launch and for later ones."""
    present = [name for name in names if os.path.lexists(launch_folder.root / name)]
    if present:
        launch_folder.add_delivered(present)
        returned.add(launch_folder.root, present)


async def accept_new_metadata(launch_folder: LaunchFolder, edited: dict[str, list[int]]) -> None:
    """Let a delivered file count as untouched if only its times have changed, as by `chmod` or a sync client.

    `edited` gets the stamps of those with another content, so that a further call does not read them again.
    """
    delivered = launch_folder.delivered()
    versions = ArrivalRecord.read(launch_folder).versions
    equal = {}
    for name in delivered.keys() - launch_folder.untouched(delivered):
        with suppress(OSError):
            found = stamp((launch_folder.root / name).lstat())
            if found[0] == delivered[name][0] and versions[name].digest and edited.get(name) != found:
                edited[name] = found
                if await asyncio.to_thread(digest_of, launch_folder.root / name, found[0]) == versions[name].digest:
                    equal[name] = edited.pop(name)
    with suppress(OSError, UsageError):  # The next call tries again.
        note_delivered(
            launch_folder, [one for one in equal if stamp((launch_folder.root / one).lstat()) == equal[one]]
        )
