"""Finds the project of a command: the repository in which it is typed, or else the current folder."""

from __future__ import annotations

import os
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from anabranch.launch.ssh.packaging import repository
from anabranch.launch.ssh.packaging.repository import Repository


@dataclass(frozen=True)
class ProjectFolders:
    """The project's top, which is copied, and the subfolder in which the command starts."""

    root: Path
    subfolder: str = ""

    @property
    def start(self) -> Path:
        """The folder to which the paths of the command and of its options are relative."""
        return self.root / self.subfolder

    @property
    def upward(self) -> list[Path]:
        """The folders from the start up to the top, in which packages, environments and options are looked for."""
        return [folder for folder in (self.start, *self.start.parents) if folder.is_relative_to(self.root)]

    def absolute(self, path: str) -> Path:
        """Return the place of a path that the user has typed, without following links."""
        return Path(os.path.normpath(self.start / path))

    def contains(self, path: str) -> bool:
        """Whether a path that the user has typed lies within the project."""
        return not path.startswith("~") and self.absolute(path).is_relative_to(self.root)


def contains_home(folder: Path) -> bool:
    """Such a folder holds far more than a project, even if it is a repository of the user's settings."""
    return Path.home().resolve().is_relative_to(folder.resolve())


def around(start: Path) -> ProjectFolders:
    """A folder belongs to the enclosing repository only if that tracks one of its files, and does not ignore it."""
    top = repository.top_of(start)
    if top is None or top == start or contains_home(top):
        return ProjectFolders(start)
    with closing(Repository(top)) as enclosing:
        if not enclosing.tracks(start) or enclosing.matches(start, is_folder=True):
            return ProjectFolders(start)
    return ProjectFolders(top, str(start.relative_to(top)))
