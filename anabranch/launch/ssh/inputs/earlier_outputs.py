"""Recognizes the ignored paths of a project that earlier runs have written.

A script that resumes or numbers its runs must see their names, although no setting may name their folder.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator, Mapping
from itertools import islice
from pathlib import Path

from anabranch.hook.file_stamps import files_in, stamp
from anabranch.hook.machine_paths import is_librarys_name, is_weights
from anabranch.launch.ssh import ownership
from anabranch.launch.ssh.launch_folder import LaunchFolder, LaunchRecord
from anabranch.launch.ssh.packaging import returned
from anabranch.launch.ssh.packaging.command import paths_in
from anabranch.launch.ssh.packaging.named_paths import NamedPath
from anabranch.launch.ssh.packaging.project_folders import ProjectFolders

MAX_SEARCHED_FILES = 2000  # of each ignored folder

_OUTPUT_FOLDER = re.compile(
    r"(\w+[_-])?(out|outputs?|runs?|logs?|checkpoints?|ckpts?|results|saves|exps?|experiments|work_dirs|multirun)"
    r"([_-][\w-]+)?"
)
#: A script may download or compute these again, which a placeholder would prevent.
_INPUT_FOLDER = re.compile(r"\.|.*(data|cache|pretrained|download|hub)")
_CHECKPOINT = re.compile(r"(?<![a-z])(best|last|latest|final|checkpoint|ckpt|epoch|step)(?![a-z])|model\.pth?$")


def find(root: Path, ignored: Collection[str]) -> Iterator[NamedPath]:
    """Yield those of the ignored names that are named like outputs, or have a checkpoint."""
    fetched = returned.read(root)
    for entry in ignored:
        name = entry.rstrip("/")
        last_part = os.path.basename(name).lower()
        if is_librarys_name(name) or any(map(_INPUT_FOLDER.match, name.lower().split("/"))):
            continue
        files = dict(islice(_stamps(root, name), MAX_SEARCHED_FILES)) if name != entry else {name: []}
        has_checkpoint = any(is_weights(file) and (file in fetched or _CHECKPOINT.search(file)) for file in files)
        if has_checkpoint or (files and name != entry and _OUTPUT_FOLDER.fullmatch(last_part)):
            yield NamedPath(path=str(root / name), origin="earlier runs", is_output=True, is_certain=False)


def approve_returned(root: Path, paths: Collection[NamedPath], machines: Collection[str]) -> None:
    """An output in the project needs no approval if all of it has come from a launch on these very machines."""
    outputs = [named for named in paths if named.is_output and Path(named.path).is_relative_to(root)]
    known = _returned_from(root, machines) if outputs else {}
    for named in outputs:
        files = _stamps(root, os.path.relpath(named.path, root))
        named.is_approved = all(known.get(name) == its_stamp for name, its_stamp in files)


def resumed_launches(folders: ProjectFolders, words: list[str]) -> list[LaunchRecord]:
    """If a command names a checkpoint to resume from, return the launches that have written it, the newest first.

    The list ends with the launch in which that training began.
    """
    names = [str(folders.absolute(path)).removeprefix(f"{folders.root}/") for path in paths_in(words)]
    records: list[LaunchRecord] = []
    for launch_folder in LaunchFolder.all_in(folders.root):
        if not any("resume" in word for word in (records[-1].command if records else words)):
            break
        record = launch_folder.record()
        has_written = any(is_weights(name) and name in names for name in launch_folder.delivered())
        if has_written and record.subfolder == folders.subfolder and ownership.is_own(launch_folder, record):
            records.append(record)
    return records


def _returned_from(root: Path, machines: Collection[str]) -> Mapping[str, list[int]]:
    known: dict[str, list[int]] = {}
    for launch_folder in reversed(LaunchFolder.all_in(root)):
        record = launch_folder.record()
        if set(machines) <= set(record.machines.values()) and ownership.is_own(launch_folder, record):
            known |= launch_folder.delivered()
    return known


def _stamps(root: Path, name: str) -> Iterator[tuple[str, list[int]]]:
    if os.path.isfile(root / name):
        yield name, stamp((root / name).lstat())
    for below, status in files_in(root / name):
        yield f"{name}/{below}", stamp(status)
