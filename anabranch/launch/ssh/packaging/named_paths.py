"""What a command and its settings name besides the project. It is stored, so the fields keep their names."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from typing import Literal

from pydantic import BaseModel, Field

from anabranch.hook.file_layout import is_within
from anabranch.hook.file_stamps import is_environment
from anabranch.hook.machine_paths import is_librarys_name, is_machines_path

#: How the script writes a path. That of --send may be written in `any` way.
Spelling = Literal["absolute", "home", "relative", "any"]

_CROWDED = ("/tmp", "/private/tmp", "/var/tmp", "/dev/shm", "/mnt", "/media", "/opt", "/srv", "/Volumes")


class NamedPath(BaseModel):
    """A path that a command needs, outside the project or with ignored files. It is sent only if `is_approved`."""

    path: str  # absolute
    origin: str  # the file or variable that names it, for the user
    is_output: bool = False
    is_certain: bool = True  # It is no default in the code, which an argument may replace.
    spelling: Spelling = "absolute"
    is_approved: bool = False


class Inputs(BaseModel):
    """The absolute paths and the variables that a command needs besides the project, as `proposal.py` finds them."""

    paths: list[NamedPath] = []
    variables: list[str] = []  # exported ones that the script seems to read, which need an approval too
    settings: list[str] = []  # the files that name paths
    spellings: dict[str, str] = {}  # the texts by which they do so, unless those are relative, each with its path
    bases: list[str] = []  # folders to which a tool's settings are relative
    contents: dict[str, str] = {}  # what the machines get in place of a tool's settings, which may hold a login
    mentioned: list[str] = []  # all absolute paths as they are written, also those that only the machines have
    former_trees: list[str] = []  # `LaunchRecord.trees` of the launches that have written its checkpoint
    accepted: list[str] = []  # the paths of --ignore, which may differ on the machines
    cut_short: list[str] = Field(default=[], exclude=True)  # files that may name more paths than were read
    of_shell: dict[str, str] = Field(default={}, exclude=True)  # what a shell looks for, each with its script
    of_wildcards: dict[str, dict[str, str]] = Field(default={}, exclude=True)  # likewise what each of them matches

    @property
    def pending(self) -> list[NamedPath]:
        return [named for named in self.paths if not named.is_approved]

    def approve(self) -> None:
        for named in self.paths:
            named.is_approved = True


def is_crowded(path: str, root: Path) -> bool:
    """Whether a folder holds far more than one script's files, as the home and the folders above the project do."""
    wider = (str(root), str(Path.home()), os.path.realpath(Path.home()), tempfile.gettempdir(), *_CROWDED)
    return path == "/" or any(is_within(folder, [path]) for folder in wider)


def belongs_to_machine(path: str, root: Path) -> bool:
    """Whether each machine has its own version of a path, as of a library's cache or an environment."""
    if is_within(path, [str(root)]):
        if is_librarys_name(path.removeprefix(str(root))):
            return True
    elif is_machines_path(path):
        return True
    return any(is_environment(above) for above in (Path(path), *Path(path).parents) if not root.is_relative_to(above))


def topmost(paths: list[str]) -> list[str]:
    """Leave out each path that lies within another."""
    known = set(paths)
    return sorted(path for path in known if known.isdisjoint(map(str, Path(path).parents)))
