"""Decides whether a script has found on its machine what it finds here.

A worker reports the paths and variables that its script has sought (`remote/sought.py`). Its report can stop the
launch, but never makes anything travel. These differences do not count:

- The path belongs to the machine or a library, or the user has accepted it with --ignore.
- The file here is newer than the launch.
- The script has made what it had missed, as by a download. A file from before its training must then be equal.
"""

from __future__ import annotations

import asyncio
import fnmatch
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from anabranch.hook import lookups
from anabranch.hook.file_layout import is_within
from anabranch.hook.file_stamps import files_in, stamp
from anabranch.hook.machine_paths import is_weights
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.inputs import copies
from anabranch.launch.ssh.inputs.copies import Counterpart
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.packaging import returned, variables
from anabranch.launch.ssh.packaging.named_paths import belongs_to_machine, is_crowded
from anabranch.launch.ssh.packaging.secret_files import is_key
from anabranch.launch.ssh.remote import sought

#: A script writes these anew, and looks for them only to choose between writing and appending.
_RECORD = re.compile(r"(?<![a-z])(logs?|metrics|results?|history)(?![a-z])|\.(out|cache)$")
#: In a folder that the script has made anew, these describe the run or the folder itself.
_DESCRIPTION = re.compile(r"(?<![a-z])(config|args|hparams|opts?|info|state|metadata)(?![a-z])|\.py$")
_NUMBERED_RUN = re.compile(r"(\d|/(exp|run|train))$")
#: Libraries look for these in all folders above a script.
_MARKERS = ("pyproject.toml", "setup.py", "setup.cfg", "requirements.txt", "__init__.py")


@dataclass(frozen=True)
class Sought:
    """A path or variable that a remote worker's script has looked up, with what its machine has there now."""

    kind: str
    pattern: str
    is_early: bool  # It is from before the training.
    path: str  # on this machine
    actual: str  # on that one
    is_sent: bool  # It lies among the worker's own files.
    is_new: bool  # It has been written since the script's start.
    is_leftover: bool  # An earlier launch with other files or options has written it.
    found: list[int] | None  # a file's size and time, or `sought.FOLDER`
    #: Likewise the entries of a listed folder, with None for those that need no comparison. For a missed folder,
    #: these are the files that the script has put into it before its training.
    entries: dict[str, list[int] | None]


@dataclass
class Findings:
    """The inputs that a remote worker's script has found missing or different from the user's, in one check."""

    offset: int = 0  # in its notes, for the next look
    has_joined: bool = False
    marks: list[str] = field(default_factory=list)
    lacking: list[str] = field(default_factory=list)  # paths that only this machine has
    differing: list[str] = field(default_factory=list)
    leftovers: list[str] = field(default_factory=list)  # of earlier launches, which only that machine has
    variables: list[str] = field(default_factory=list)
    placeholders: list[str] = field(default_factory=list)  # the names of those that the script has read
    overwritten: list[str] = field(default_factory=list)  # data files that have changed for several workers at once

    @property
    def is_as_alone(self) -> bool:
        paths = self.lacking or self.differing or self.leftovers or self.placeholders or self.overwritten
        return not (paths or self.variables)


async def look(
    launch: LaunchContext, machine: Machine, worker: str, offset: int = 0, *, checks_data: bool = True
) -> Findings:
    """Check a worker's notes from `offset` on."""
    report = await machine.call_remote(
        "look",
        sought.__name__,
        place=machine.worker_path(worker),
        offset=offset,
        store=machine.store if checks_data else "",
    )
    findings = Findings(report["offset"], report["has_joined"], report["marks"], overwritten=report["overwritten"])
    findings.variables = sorted(set(report["variables"]) & set(launch.record.unsent_variables))
    findings.placeholders = sorted(set(report["placeholders"]) & set(launch.project.placeholders))
    if report["paths"]:
        comparison = _Comparison(launch)
        await asyncio.to_thread(comparison.run, [Sought(**fields) for fields in report["paths"]])
        findings.lacking = sorted(comparison.lacking)
        findings.leftovers = sorted(comparison.leftovers)
        findings.differing = sorted({*comparison.larger, *await copies.differing(machine, comparison.pairs)})
    return findings


class _Comparison:
    """Compares the paths and variables that a remote script has looked up with those of the user's machine."""

    def __init__(self, launch: LaunchContext) -> None:
        self.lacking: set[str] = set()
        self.leftovers: set[str] = set()
        self.larger: set[str] = set()  # folders in which the machine has further examples
        self.pairs: dict[str, Counterpart] = {}  # files whose content must be equal
        self._record = launch.record
        self._project = launch.project
        self._root = launch.folder.root
        self._folders = set(launch.project.folders)
        self._delivered = launch.folder.delivered()
        self._returned = returned.read(self._root)

    def run(self, notes: list[Sought]) -> None:
        """Compare each path that the script has sought on its machine with the same path here."""
        for note in notes:
            with suppress(OSError, ValueError):  # The script could not read it here either.
                if note.is_leftover and not os.path.exists(note.path) and self._counts(note.path):
                    self.leftovers.add(note.path)
                if not os.path.exists(note.path) or not self._counts(note.path):
                    continue
                if note.kind == lookups.LISTED:
                    self._compare_listing(note)
                elif note.kind == lookups.MISSED:
                    self._compare_miss(note)
                elif not note.is_new:
                    self._compare_file(note.path, note.actual, note.found)

    def _name(self, path: str) -> str:
        return path.removeprefix(f"{self._root}/")

    def _counts(self, path: str) -> bool:
        is_outside = not is_within(os.path.realpath(path), [str(self._root)])
        if is_within(path, self._project.inputs.accepted) or belongs_to_machine(path, self._root):
            return False
        if is_outside and ("--own-data" in self._record.options or os.path.basename(path) in _MARKERS):
            return False
        if any(is_key(above) for above in (Path(path), *Path(path).parents) if not self._root.is_relative_to(above)):
            return variables.has_unpassed_settings(path, self._record.variables)
        return True

    def _was_sent(self, note: Sought, path: str) -> bool:
        """If so, the script has deleted it itself."""
        return note.is_sent and (self._name(path) in self._project.files or self._name(path) in self._folders)

    def _earlier_files(self, path: str) -> Iterator[str]:
        """Yield the files at or below a path that were here before the launch."""
        below = ((f"{path}/{name}", status) for name, status in files_in(path))
        for file, status in [(path, os.stat(path))] if os.path.isfile(path) else below:
            if status.st_ctime_ns <= self._record.began_ns and self._name(file) not in self._delivered:
                yield file

    def _compare_miss(self, note: Sought) -> None:
        path = note.path
        if self._was_sent(note, path) or is_crowded(path, self._root) or not any(self._earlier_files(path)):
            return
        if note.found is None and not path.endswith(".log"):
            self.lacking.add(path)
        elif note.found == sought.FOLDER:
            self._compare_made_folder(note)
        elif note.is_early:
            self._compare_made_file(path, note.actual, note.found)

    def _compare_made_folder(self, note: Sought) -> None:
        """A download or a cache has the files that are here. A new run lacks the earlier one's model."""
        made = {note.path + name: (note.actual + name, found) for name, found in note.entries.items()}
        if any(is_weights(file) and file not in made for file in self._earlier_files(note.path)):
            if _NUMBERED_RUN.search(note.path):
                above = os.path.dirname(note.path)
                self.lacking.add(note.path if is_crowded(above, self._root) else above)
            return
        for file, (actual, found) in made.items():
            if (
                os.path.isfile(file)
                and not _DESCRIPTION.search(os.path.basename(file).lower())
                and self._counts(file)
            ):
                self._compare_made_file(file, actual, found)

    def _compare_made_file(self, path: str, actual: str, found: list[int] | None) -> None:
        is_recomputed = self._returned.get(self._name(path)) == stamp(os.lstat(path))
        if not (is_recomputed or _RECORD.search(os.path.basename(path).lower())):
            self._compare_file(path, actual, found)

    def _compare_file(self, path: str, actual: str, found: list[int] | None) -> None:
        if found and found != sought.FOLDER and os.path.isfile(path) and any(self._earlier_files(path)):
            self.pairs[path] = Counterpart(actual, *found)

    def _compare_listing(self, note: Sought) -> None:
        """Note whether a folder that the script has listed lacks files, has further ones, or has different ones."""
        names = {name for name in os.listdir(note.path) if not name.startswith(".")}
        absent = {name for name in names - note.entries.keys() if _matches(note, name)}
        is_mixed = "__init__.py" in names or is_crowded(note.path, self._root)
        if note.pattern == lookups.OF_IMPORTS or (is_mixed and not note.pattern):
            # Python's libraries list such folders too. A further `part-7.csv` beside `part-1.csv` still counts.
            series = {re.sub(r"\d+", "0", name) for name in note.entries if note.is_sent}
            absent = {name for name in absent if re.sub(r"\d+", "0", name) in series}
            names = set()
        for path in (os.path.join(note.path, name) for name in absent):
            if not self._was_sent(note, path) and any(self._earlier_files(path)) and self._counts(path):
                self.lacking.add(path)
        own = {name: found for name, found in note.entries.items() if found and _matches(note, name)}
        for name in names & own.keys():
            path = os.path.join(note.path, name)
            if not is_within(path, self._project.inputs.accepted):
                self._compare_file(path, f"{note.actual}/{name}", own[name])
        if copies.surplus([name for name in own if not name.startswith(".")], names):
            self.larger.add(note.path)


def _matches(note: Sought, name: str) -> bool:
    """Whether an entry of the listed folder can change the result of the note's glob."""
    *above, last = note.pattern.rstrip("/").split("/")
    if fnmatch.fnmatchcase(name, last or "*"):
        return not name.endswith(".cache")
    if not any(fnmatch.fnmatchcase(name, part) for part in above):
        return False
    return any(fnmatch.fnmatchcase(os.path.basename(below), last) for below, _ in files_in(f"{note.path}/{name}"))
