"""Moves the files that a worker has written into the project folder, without losing any local file."""

from __future__ import annotations

import filecmp
import os
import shutil
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath

from anabranch.launch.hook.catch_up_files import STALE_SUFFIX
from anabranch.launch.hook.file_layout import is_within
from anabranch.launch.hook.file_stamps import stamp
from anabranch.launch.ssh.plan.file_choice import is_ignored
from anabranch.launch.ssh.plan.project import OURS, Project
from anabranch.launch.ssh.plan.secret_files import has_keys_name
from anabranch.launch.ssh.remote.finished_files import is_cut_short
from anabranch.launch.ssh.remote.folder import LARGE_DOWNLOAD_BYTES, by_top, overlaps


@dataclass
class Delivery:
    """What has become of each fetched file."""

    moved: list[str] = field(default_factory=list)
    unchanged: list[str] = field(default_factory=list)  # those of them that were here already, with that content
    held_back: list[str] = field(default_factory=list)  # because the local file has changed since the launch began
    cut_short: list[str] = field(default_factory=list)  # half-written, and therefore kept from their places
    links: list[str] = field(default_factory=list)  # that lead out of the project, and are left out
    replaced: list[str] = field(default_factory=list)  # local files that the script has not seen


def is_wanted(name: str, outside: Collection[str] = ()) -> bool:
    """Whether to fetch a file.

    A machine may write only into the project and the approved paths `outside` it, and never into the files from
    which git runs programs.
    """
    path = PurePosixPath(name)
    if path.name == "_anabranch.lock":  # A launched Trainer leaves it beside its checkpoints.
        return False
    if name.endswith(STALE_SUFFIX):
        return False
    if path.is_absolute():
        below = [name.removeprefix(top) for top in outside if is_within(name, [top])]
        if not below or any(map(has_keys_name, below[0].split("/"))):
            return False
    return {"..", ".git", OURS}.isdisjoint(part.lower() for part in path.parts)


def select(written: Mapping[str, tuple[int, bool]], root: Path, project: Project) -> tuple[list[str], dict[str, int]]:
    """Return the files to fetch, and the sizes of the downloads that stay on the machine.

    `written` has each file's size, and whether the script wrote it before its training. A download is a large file or
    folder that git ignores, that is no named output, and that the script has not touched since its training began.
    """
    names = []
    downloads = {}
    wanted = [name for name in written if is_wanted(name, project.outside) and name not in project.inputs.contents]
    # A tool may refresh a cache or repair a picture before its training. The user's inputs stay as they are.
    wanted = [name for name in wanted if not (written[name][1] and _is_outside_input(name, project))]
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


def _is_outside_input(name: str, project: Project) -> bool:
    return name.startswith("/") and name in project.files and not project.is_output(name)


def _is_cache(root: Path, path: str, is_folder: bool) -> bool:
    return path.startswith("/") or PurePosixPath(path).name == ".cache" or is_ignored(root, path, is_folder=is_folder)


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
    keeps_sent: bool = False,
) -> Delivery:
    """Move the fetched files into the project, unless the user has changed their counterparts.

    A local file that was not sent moves to `replaced_folder` first, because the script alone might have appended to
    it. So does one outside the project, and with `keeps_sent` any other of the user's. `delivered` has the stamps of
    the files that the same launch has put there earlier. Without `keeps_all`, those give way to their later versions.
    """
    delivery = Delivery(links=[name for name in sorted(names) if _leaves(fetched, name, project.outside)])
    placeholders = set(project.placeholders)
    for name in sorted({*names} - {*delivery.links}):
        source = fetched / project.nested(name)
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
        if keeps_all and is_cut_short(source):
            delivery.cut_short.append(name)
            continue
        was_seen = name in project.files and name not in placeholders and not name.startswith("/")
        target.parent.mkdir(parents=True, exist_ok=True)
        partial = target.with_name(f"{OURS}-part")
        shutil.move(source, partial)  # Between two disks, this is not atomic.
        if exists and (keeps_all or not (is_ours or (was_seen and not keeps_sent))):
            _move(target, _free_name(replaced_folder / project.nested(name)))
            delivery.replaced.append(name)
        partial.replace(target)
        delivery.moved.append(name)
    return delivery


def move_aside(names: Collection[str], source: Path, target: Path) -> None:
    """Move fetched files to the same names in another folder, apart from the links that lead to other places."""
    for name in [name for name in names if not _leaves(source, name)]:
        _move(source / Project.nested(name), target / Project.nested(name))


def remove(root: Path, name: str, project: Project) -> None:
    """Delete a file, and the folders that this leaves empty unless the user had them before."""
    with suppress(OSError):
        (root / name).unlink()
        for folder in map(str, PurePosixPath(name).parents):
            if folder == "." or folder in project.folders or not is_wanted(folder, project.outside):
                return
            (root / folder).rmdir()


def _free_name(path: Path) -> Path:
    """The first version that a launch replaces is the user's own, and keeps its name."""
    number = 1
    free = path
    while os.path.lexists(free):
        number += 1
        free = path.with_name(f"{path.stem}.{number}{path.suffix}")
    return free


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


def _leaves(fetched: Path, name: str, outside: Collection[str] = ()) -> bool:
    """Whether the file is, or lies behind, a link that would lead to another place on this machine."""
    top = next((Project.nested(path) for path in outside if is_within(name, [path])), "")
    name = Project.nested(name)
    path = fetched / name
    is_behind_a_link = path.parent.resolve() != fetched.resolve() / Path(name).parent
    return is_behind_a_link or not Path(os.path.realpath(path)).is_relative_to(fetched.resolve() / top)
