"""Moves the files that a worker has written into the project folder, without losing any local file."""

from __future__ import annotations

import os
import shutil
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath

from anabranch.commands.fleet.project import OURS, Project
from anabranch.commands.fleet.remote.folder import stamp


@dataclass
class Placed:
    moved: list[str] = field(default_factory=list)
    held_back: list[str] = field(default_factory=list)  # because the local file has changed since the launch began
    links: list[str] = field(default_factory=list)  # that lead out of the project, and are left out
    replaced: list[str] = field(default_factory=list)  # local files that the script has not seen


def is_wanted(name: str) -> bool:
    """A machine must not write outside the project, or into the files from which git runs programs."""
    if (
        path := PurePosixPath(name)
    ).name == "_anabranch.lock":  # A launched Trainer leaves it beside its checkpoints.
        return False
    return not path.is_absolute() and {"..", ".git", OURS}.isdisjoint(part.lower() for part in path.parts)


def place(names: Collection[str], fetched: Path, root: Path, project: Project, began_ns: int, spare: Path) -> Placed:
    """A local file that was not sent moves to `spare` first, because the script alone might have appended to it."""
    placed = Placed(links=[name for name in sorted(names) if _leaves(fetched, name)])
    for name in sorted({*names} - {*placed.links}):
        source, target = fetched / name, root / name
        if _has_changed(target, project.files.get(name), began_ns):
            placed.held_back.append(name)
            continue
        if os.path.lexists(target) and name not in project.files:
            (spare / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.move(target, spare / name)
            placed.replaced.append(name)
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.move(source, partial := target.with_name(f"{OURS}-part"))  # Between two disks, this is not atomic.
        partial.replace(target)
        placed.moved.append(name)
    return placed


def _has_changed(target: Path, sent: list[int] | None, began_ns: int) -> bool:
    if not os.path.lexists(target):
        return any(os.path.lexists(above) and not above.is_dir() for above in target.parents)
    if target.is_dir() and not target.is_symlink():
        return True
    if sent is None:
        return stamp(target.lstat())[-1] >= began_ns
    return sent != stamp(target.lstat()) and not (target.exists() and sent == stamp(target.stat()))


def _leaves(fetched: Path, name: str) -> bool:
    """Whether the file is, or lies behind, a link that would lead to another place on this machine."""
    path = fetched / name
    is_behind_a_link = path.parent.resolve() != fetched.resolve() / Path(name).parent
    return is_behind_a_link or not Path(os.path.realpath(path)).is_relative_to(fetched.resolve())
