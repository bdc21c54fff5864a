"""Moves the files that a worker has written into the project folder, without losing any local file."""

from __future__ import annotations

import filecmp
import os
import shutil
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath

from anabranch.launch.hook.catch_up_files import STALE_SUFFIX
from anabranch.launch.hook.file_stamps import stamp
from anabranch.launch.ssh.plan.project import OURS, Project, is_ignored
from anabranch.launch.ssh.remote.folder import LARGE_DOWNLOAD_BYTES, by_top, overlaps


@dataclass
class Delivery:
    """What has become of each fetched file."""

    moved: list[str] = field(default_factory=list)
    unchanged: list[str] = field(default_factory=list)  # those of them that were here already, with that content
    held_back: list[str] = field(default_factory=list)  # because the local file has changed since the launch began
    links: list[str] = field(default_factory=list)  # that lead out of the project, and are left out
    replaced: list[str] = field(default_factory=list)  # local files that the script has not seen


def is_wanted(name: str) -> bool:
    """Whether to fetch a file.

    A machine must not write outside the project, or into the files from which git runs programs.
    """
    path = PurePosixPath(name)
    if path.name == "_anabranch.lock":  # A launched Trainer leaves it beside its checkpoints.
        return False
    if name.endswith(STALE_SUFFIX):
        return False
    return not path.is_absolute() and {"..", ".git", OURS}.isdisjoint(part.lower() for part in path.parts)


def select(written: Mapping[str, tuple[int, bool]], root: Path, project: Project) -> tuple[list[str], dict[str, int]]:
    """Return the files to fetch, and the sizes of the downloads that stay on the machine.

    `written` has each file's size, and whether the script wrote it before its training. A download is a large file or
    folder that git ignores, that is no named output, and that the script has not touched since its training began.
    """
    names = []
    downloads = {}
    wanted = [name for name in written if is_wanted(name)]
    wanted = [name for name in wanted if not any(overlaps(name, folder) for folder in project.environments)]
    for top, group in by_top(wanted, project.files).items():
        size = sum(written[name][0] for name in group)
        is_early = all(written[name][1] and name not in project.files for name in group)
        is_output = any(overlaps(top, output) for output in project.outputs)
        if is_early and not is_output and size >= LARGE_DOWNLOAD_BYTES and _is_cache(root, top, group != [top]):
            downloads[top] = size
        else:
            names += group
    return sorted(names), downloads


def _is_cache(root: Path, path: str, is_folder: bool) -> bool:
    return PurePosixPath(path).name == ".cache" or is_ignored(root, path, is_folder=is_folder)


def move_into_project(
    names: Collection[str],
    fetched: Path,
    root: Path,
    project: Project,
    began_ns: int,
    replaced_folder: Path,
    *,
    delivered: Mapping[str, list[int]] | None = None,
    keeps_all: bool = False,
) -> Delivery:
    """Move the fetched files into the project, unless the user has changed their counterparts.

    A local file that was not sent moves to `replaced_folder` first, because the script alone might have appended to
    it. With `keeps_all`, so does one that was sent. `delivered` has the stamps of the files that the same launch has
    put there earlier, which simply give way to their later versions.
    """
    delivery = Delivery(links=[name for name in sorted(names) if _leaves(fetched, name)])
    for name in sorted({*names} - {*delivery.links}):
        source = fetched / name
        target = root / name
        if _are_equal(source, target):  # as after an interrupted delivery
            delivery.moved.append(name)
            delivery.unchanged.append(name)
            continue
        exists = os.path.lexists(target)
        is_ours = exists and (delivered or {}).get(name) == stamp(target.lstat())
        if not is_ours and _has_changed(target, project.files.get(name), began_ns):
            delivery.held_back.append(name)
            continue
        if exists and (keeps_all or not (is_ours or name in project.files)):
            _move(target, replaced_folder / name)
            delivery.replaced.append(name)
        target.parent.mkdir(parents=True, exist_ok=True)
        partial = target.with_name(f"{OURS}-part")
        shutil.move(source, partial)  # Between two disks, this is not atomic.
        partial.replace(target)
        delivery.moved.append(name)
    return delivery


def move_aside(names: Collection[str], source: Path, target: Path) -> None:
    """Move fetched files to the same names in another folder, apart from the links that lead to other places."""
    for name in [name for name in names if not _leaves(source, name)]:
        _move(source / name, target / name)


def _move(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    if target.is_symlink():  # `shutil.move` would follow one to a folder.
        target.unlink()
    shutil.move(source, target)


def _are_equal(source: Path, target: Path) -> bool:
    are_files = all(path.is_file() and not path.is_symlink() for path in (source, target))
    return are_files and filecmp.cmp(source, target, shallow=False)


def _has_changed(target: Path, sent: list[int] | None, began_ns: int) -> bool:
    """Whether the user has touched the local file since the launch began. `sent` is its stamp, if it was sent."""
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
