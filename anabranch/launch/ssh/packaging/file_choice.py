"""Chooses the files that travel, from the command, the options and what the user has approved."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from itertools import islice, pairwise
from pathlib import Path

from anabranch.errors import UsageError
from anabranch.hook.file_layout import is_within
from anabranch.hook.file_stamps import files_in, stamp
from anabranch.launch.ssh.packaging import command as commands
from anabranch.launch.ssh.packaging import returned
from anabranch.launch.ssh.packaging.ignore_rules import IgnoreRules
from anabranch.launch.ssh.packaging.named_paths import Inputs, is_crowded, topmost
from anabranch.launch.ssh.packaging.project import CODE, MAX_COPIED_FILE_BYTES, Project
from anabranch.launch.ssh.packaging.project_folders import ProjectFolders, contains_home
from anabranch.launch.ssh.packaging.secret_files import WithheldSecrets
from anabranch.launch.ssh.packaging.walk import Walk, WantedPaths
from anabranch.launch.ssh.remote.folder import ancestry, overlaps

MAX_NAMES = 20_000  # of one output folder that is not approved. The check notices a script that needs more.

_RECORDS = (".csv", ".tsv", ".json", ".jsonl", ".log", ".md", ".txt", ".yaml", ".yml")
_UPWARD_PATH = re.compile(r"(?<![\w./])(?:\.\./)+\w[\w./-]*")


def choose(
    root: Path,
    command: Sequence[str],
    sent: Sequence[str] = (),
    *,
    subfolder: str = "",
    secrets: WithheldSecrets | None = None,
    inputs: Inputs | None = None,
    lists_files: bool = True,
) -> Project:
    """List the files that travel. `sent` are the paths that the user wants whatever the rules say.

    Without `lists_files`, only what is ignored is found, which is much quicker.
    """
    folders = ProjectFolders(root, subfolder)
    start = folders.start
    if contains_home(root):
        raise UsageError(
            f"the current folder, {root}, would be copied to the machines: launch from the project's folder"
        )
    project = Project(subfolder=subfolder, root_names=commands.names_of(root), inputs=inputs or Inputs())
    sent_paths = {_checked_for_sending(folders, path) for path in sent}
    approved = {Path(named.path) for named in project.inputs.paths if named.is_approved}
    project.outside = topmost([str(path) for path in sent_paths | approved if not path.is_relative_to(root)])
    relative_command = [commands.mapped(word, project.root_names, os.path.relpath(root, start)) for word in command]
    outputs, others = commands.split_outputs(relative_command, subfolder)
    existing = [path for path in commands.paths_in(others) if os.path.exists(start / path)]
    certain = [path for path in commands.certain_paths(others, start) if path in existing]
    _note_unapproved(project, folders, existing, outputs, commands.paths_in(others))
    project.earlier_outputs = [_name_of(root, named.path) for named in project.inputs.paths if named.is_output]
    project.outputs = sorted({*(_name_of(root, path) for path in _named(folders, outputs)), *project.earlier_outputs})
    wanted = WantedPaths(_named(folders, [*certain, *outputs]), approved, sent_paths)
    earlier = returned.read(root)
    with closing(IgnoreRules(root)) as rules:
        if subfolder:  # What the subfolder's code refers to shows only once that code is listed.
            own = Project()
            Walk(own, folders, rules, None, WantedPaths()).visit(start)
            wanted.used = _referred_to(folders, own.files) | {root / name for name in earlier}
        Walk(project, folders, rules, secrets, wanted, lists_files=lists_files).run()
    if not lists_files:
        return project
    programs = [command[0], *(word for previous, word in pairwise(command) if previous == "-m")]
    words = [word for word in existing if word not in certain and word not in programs]
    project.doubtful = [word for word in words if _has_ignored(project, word)]
    needed = {Path(named.path) for named in project.inputs.paths if named.is_certain and not named.is_output}
    project.placeholders = _placeholders(root, project, earlier, _named(folders, existing) | sent_paths | needed)
    project.unsent = returned.unsent_digests(root, (name.rstrip("/") for name in project.ignored), earlier)
    _add_names_of_outputs(root, project)
    return project


def _name_of(root: Path, path: str | Path) -> str:
    return str(path).removeprefix(f"{root}/")


def _checked_for_sending(folders: ProjectFolders, text: str) -> Path:
    path = folders.absolute(os.path.expanduser(text))
    if not os.path.exists(path):
        raise UsageError(f"--send {text}: there is no such file or folder")
    real = Path(os.path.realpath(path))
    if path.is_relative_to(folders.root):
        return path
    if real.is_relative_to(folders.root):
        return real
    if is_crowded(str(path), folders.root) or is_crowded(str(real), folders.root):
        raise UsageError(f"--send {text}: that holds far more than a script's files. Name the folders that it needs")
    return path


def _note_unapproved(
    project: Project, folders: ProjectFolders, existing: list[str], outputs: list[str], other_paths: list[str]
) -> None:
    """Note the paths outside the project that a machine must have, or be able to write, by itself."""

    def is_machines(path: str) -> bool:
        settled = [*project.outside, *project.inputs.accepted]
        return not is_within(str(folders.absolute(os.path.expanduser(path))), settled)

    filled = [path for path in outputs if _has_entries(folders.start / path)]  # The script may resume from them.
    outside = [path for path in (*existing, *filled) if os.path.isabs(path) or not folders.contains(path)]
    project.required = [
        os.path.normpath(os.path.join(folders.subfolder, path)) for path in filter(is_machines, outside)
    ]
    written = _outside_outputs(folders, outputs, other_paths)
    for named in project.inputs.pending:
        if named.is_output and named.is_certain and named.spelling == "absolute" and not folders.contains(named.path):
            written.append(named.path)
    project.outside_outputs = list(filter(is_machines, dict.fromkeys(written)))


def _add_names_of_outputs(root: Path, project: Project) -> None:
    """A script must see which runs and checkpoints exist, even if their content stays here."""
    for entry in project.ignored:
        for output in project.earlier_outputs:
            if not overlaps(entry.rstrip("/"), output):
                continue
            top = max(entry.rstrip("/"), output, key=len)
            files = {f"{top}/{name}": status for name, status in islice(files_in(root / top), MAX_NAMES)}
            if os.path.isfile(root / top):
                files[top] = (root / top).stat()
            for name, status in files.items():
                if name not in project.files and os.path.isfile(root / name) and "/." not in name:
                    project.files[name] = stamp(status)
                    project.name_only.append(name)
    project.placeholders += project.name_only
    parents = {folder for name in project.name_only for folder in ancestry(name)[:-1]}
    project.folders += sorted(parents - set(project.folders))


def _referred_to(folders: ProjectFolders, files: Mapping[str, list[int]]) -> set[Path]:
    """Return the paths such as `../data` that are written out in these files of code and settings."""
    paths = set()
    for name, its_stamp in files.items():
        if name.endswith(CODE) and its_stamp[0] <= MAX_COPIED_FILE_BYTES:
            with suppress(OSError):  # It is a broken link.
                paths.update(_UPWARD_PATH.findall((folders.root / name).read_text(errors="replace")))
    return {folders.absolute(path) for path in paths}


def is_ignored(root: Path, name: str, *, is_folder: bool) -> bool:
    """Apply the rules to a path that need not exist here. Where they cannot be read, nothing is ignored."""
    with suppress(UsageError), closing(IgnoreRules(root)) as rules:
        return any(rules.is_ignored(root / path, is_folder=is_folder or path != name) for path in ancestry(name))
    return False


def _has_entries(folder: Path) -> bool:
    with suppress(OSError, ValueError):
        return bool(os.listdir(folder))
    return False


def _has_ignored(project: Project, word: str) -> bool:
    name = os.path.join(project.subfolder, word)
    return any(overlaps(name, ignored.rstrip("/")) for ignored in project.ignored)


def _named(folders: ProjectFolders, paths: Sequence[str]) -> set[Path]:
    """A path such as `.` or `..` says where the project is, and does not ask for all that is ignored in it."""
    return {folders.absolute(path) for path in paths if folders.contains(path)} - set(folders.upward)


def _outside_outputs(folders: ProjectFolders, outputs: list[str], other_paths: list[str]) -> list[str]:
    """A new path in a folder of this machine is probably an output too. `/data/x` may exist only on the machines."""
    found = [path for path in outputs if not folders.contains(path)]
    for path in other_paths:
        place = folders.absolute(path)
        is_new = path.startswith(("/", "../")) and not folders.contains(path) and not os.path.lexists(place)
        if is_new and any(os.path.isdir(folder) for folder in place.parents[:-2]):
            found.append(path)
    return found


def _placeholders(root: Path, project: Project, earlier: Mapping[str, list[int]], needed: set[Path]) -> list[str]:
    """Return the files that earlier runs have written, apart from the small ones that belong to the project.

    `needed` are the paths that the user has sent, or that are named as something else than an output.
    """
    found = []
    outputs = tuple(f"{name}/" for name in project.outputs)
    needed_names = {_name_of(root, path) for path in needed}
    for name, its_stamp in project.files.items():
        is_returned = earlier.get(name) == its_stamp and not name.startswith("/")
        if not (is_returned or f"{name}/".startswith(outputs)) or name in project.links:
            continue
        is_large = its_stamp[0] > MAX_COPIED_FILE_BYTES
        # A script may extend a table of results at its very end, when starting it again would cost the whole job.
        is_text = name.endswith(_RECORDS) or (name.endswith(".py") and not name.startswith("/"))
        is_needed = not needed_names.isdisjoint(ancestry(name)) or (root in needed and not name.startswith("/"))
        if not is_needed and (is_large or (is_within(name, project.earlier_outputs) and not is_text)):
            found.append(name)
    return sorted(found)
