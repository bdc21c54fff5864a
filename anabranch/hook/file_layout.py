"""Says where a worker of `launch --on` has the launching machine's files. It needs only the standard library.

A worker has one *tree*, which repeats the launching machine's folders. If the project is `/home/me/lab` there, and
the user has approved `/mnt/pictures`, the worker's own folder holds:

    files/home/me/lab/train.py     whose name is `train.py`
    files/mnt/pictures/1.jpg       whose name is `/mnt/pictures/1.jpg`
    project                        a link to `files/home/me/lab`

Relative paths therefore work as they are. `ssh/remote/placing.py` makes the absolute ones work.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field
from pathlib import Path

from anabranch._util.files import write_atomically
from anabranch.hook.file_stamps import PROJECT, files_in

TREE = "files"
DATASETS_FOLDER = "+datasets"  # beside the workers' own folders, for the cache of `datasets`
_FILE = "layout"  # With the suffix of JSON, it would count among the settings that the script has read.


def is_within(path: str, folders: Iterable[str]) -> bool:
    """Whether a normalized path is one of these, or lies below one."""
    return any(path == folder or path.startswith(f"{folder}/") for folder in folders)


@dataclass
class FileLayout:
    """Maps the user's paths to a remote worker's copies. `root`, `home` and `outside` are the user's paths."""

    tree: str
    root: str  # the project
    home: str = ""
    outside: list[str] = field(default_factory=list)  # the approved paths that the tree has
    shown: dict[str, str] = field(default_factory=dict)  # the paths here that lead into the tree, with those there
    has_view: bool = False  # They do so by mounts that only the script sees, and otherwise by links.
    needed: list[str] = field(default_factory=list)  # paths of this machine that those mounts must not hide
    compared: list[str] = field(default_factory=list)  # this machine's own copies, which need no further check
    outward_links: list[str] = field(default_factory=list)  # the names of the links that leave the tree
    variables: list[str] = field(default_factory=list)  # that only the launching machine may have

    @classmethod
    def read(cls, own_folder: str) -> FileLayout:
        """Return the layout of a worker's folder. One without a stored layout has no tree, but only the project."""
        try:
            return cls(**json.loads(Path(own_folder, _FILE).read_bytes()))
        except OSError, ValueError, TypeError:
            return cls(tree="", root=os.path.join(own_folder, PROJECT))

    def store(self, own_folder: str) -> None:
        write_atomically(Path(own_folder, _FILE), json.dumps(asdict(self)))

    @property
    def project(self) -> str:
        """The project's folder as the script sees it."""
        if self.has_view and self.root in self.shown:
            return self.root
        return self.tree + self.root

    @property
    def own_paths(self) -> list[str]:
        """All paths by which the script reaches the project and the approved paths."""
        return [*self.shown, *(self.tree + path for path in (self.root, *self.outside))]

    def path_of(self, name: str) -> str:
        """Return the place of a file on this machine's disk."""
        if name.startswith("/"):
            return self.tree + name
        return f"{self.tree}{self.root}/{name}"

    def name_of(self, path: str) -> str:
        """Return the name of a file that the script reaches by one of `own_paths`."""
        if self.tree and is_within(path, [self.tree]):
            path = path.removeprefix(self.tree)
        else:
            here = next((here for here in self.shown if is_within(path, [here])), "")
            path = self.shown.get(here, "") + path.removeprefix(here)
        return path.removeprefix(f"{self.root}/")

    def comes_back(self, name: str) -> bool:
        """Whether a file of the tree has a place on the launching machine."""
        return not name.startswith("/") or is_within(name, self.outside)

    def files(self, *, skips_data: bool = False) -> dict[str, os.stat_result]:
        """Return all files and links of the tree by their names, or with `skips_data` at least the new ones."""
        if not self.tree:
            return dict(files_in(self.root))
        since_ns = Path(self.tree).with_name(_FILE).stat().st_mtime_ns if skips_data else 0
        project = f"{self.root}/"
        return {
            f"/{name}".removeprefix(project): status for name, status in files_in(self.tree, self.root[1:], since_ns)
        }
