"""Decides which of a worker's files belong into the project, and whether their places there are free."""

from __future__ import annotations

import filecmp
import json
import os
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path, PurePosixPath

from anabranch.hook.catch_up_files import STALE_SUFFIX
from anabranch.hook.file_layout import is_within
from anabranch.hook.file_stamps import is_unchanged, stamp
from anabranch.hook.machine_paths import is_generated_code
from anabranch.launch.ssh.packaging.file_choice import is_ignored
from anabranch.launch.ssh.packaging.project import MAX_COPIED_FILE_BYTES, OURS, Project
from anabranch.launch.ssh.packaging.secret_files import has_keys_name
from anabranch.launch.ssh.remote import links
from anabranch.launch.ssh.remote.folder import LARGE_DOWNLOAD_BYTES, by_top, overlaps

REPLACED = "replaced"  # in the launch's folder

_TEXTS = (".json", ".yaml", ".yml", ".toml", ".md", ".txt", ".cfg", ".ini")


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
    wanted = [name for name in wanted if not is_generated_code(name)]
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


def restore_paths(path: Path, trees: Collection[str]) -> None:
    """Let fetched settings name the user's paths. Without a mount namespace, the script has seen its tree's."""
    status = path.stat()
    if not trees or not path.name.endswith(_TEXTS) or status.st_size > MAX_COPIED_FILE_BYTES:
        return
    data = path.read_bytes()
    for tree in trees:
        for spelling in (tree, json.dumps(tree)[1:-1]):
            data = data.replace(os.fsencode(f"{spelling}/"), b"/")
    if len(data) != status.st_size and b"\0" not in data:
        with suppress(PermissionError):  # The script has made it read-only.
            path.write_bytes(data)
            os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


def remove(root: Path, name: str, project: Project) -> None:
    """Delete a file, and the folders that this leaves empty unless the user had them before."""
    with suppress(OSError):
        (root / name).unlink()
        for folder in map(str, PurePosixPath(name).parents):
            if folder == "." or folder in project.folders or not is_wanted(folder, project.outside):
                return
            (root / folder).rmdir()


def free_name(path: Path) -> Path:
    """The first version that a launch replaces is the user's own, and keeps its name."""
    number = 1
    free = path
    while os.path.lexists(free):
        number += 1
        free = path.with_name(f"{path.stem}.{number}{path.suffix}")
    return free


def are_equal(source: Path, target: Path) -> bool:
    """On a shared disk, a link may show the worker's own file, which the next launch would delete."""
    are_files = all(path.is_file() and not path.is_symlink() for path in (source, target))
    return are_files and not links.owner_of(target) and filecmp.cmp(source, target, shallow=False)


def has_changed(target: Path, sent: list[int] | None, began_ns: int) -> bool:
    """Whether the user has written the local file since the launch began. `sent` is its stamp, if it was sent."""
    if links.owner_of(target):
        return True
    if not os.path.lexists(target):
        return any(os.path.lexists(above) and not above.is_dir() for above in target.parents)
    if target.is_dir() and not target.is_symlink():
        return True
    if sent is None:
        return min(stamp(target.lstat())[1:]) >= began_ns
    return not is_unchanged(target.lstat(), sent) and not (target.exists() and is_unchanged(target.stat(), sent))


def leaves(fetched: Path, name: str, outside: Collection[str] = ()) -> bool:
    """Whether the file is, or lies behind, a link that would lead to another place on this machine."""
    top = next((Project.nested(path) for path in outside if is_within(name, [path])), "")
    name = Project.nested(name)
    path = fetched / name
    is_behind_a_link = path.parent.resolve() != fetched.resolve() / Path(name).parent
    return is_behind_a_link or not Path(os.path.realpath(path)).is_relative_to(fetched.resolve() / top)
