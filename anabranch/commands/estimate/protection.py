"""Decides what the script of a brief run may change: caches, its environment, and a copy of the project."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from anabranch.commands.estimate import caches, linked_copy
from anabranch.errors import UsageError
from anabranch.hook.brief import services
from anabranch.hook.file_layout import FileLayout
from anabranch.launch.local import write_limits
from anabranch.launch.ssh.packaging import command as commands

#: A loader's processes make sockets in the temporary folder, and a socket's whole path has at most 103 characters.
MAX_TEMPORARY_PATH = 64
COPY = "copy"  # the folder with the linked copy of the project

_DEVICES = ("/dev", "/proc")  # CUDA writes to both.
_SHELLS = ("sh", "bash", "zsh", "dash", "fish", "make", "just")


@dataclass
class Surroundings:
    """The folder, arguments, variables and writable paths with which `launch --estimate` starts a script."""

    start: Path
    arguments: list[str]
    variables: dict[str, str]
    writable: list[str]  # the folders that it may really change


def check(command: Sequence[str], notify: Callable[[str], None], *, has_copy: bool) -> None:
    """Without Landlock, nothing would stop a wrapper's `rm -r out` in the user's own project."""
    if write_limits.is_available():
        return
    if not has_copy and any(os.path.basename(word) in _SHELLS or word.endswith(".sh") for word in command):
        raise UsageError(
            "--estimate cannot keep a shell script from changing your files on this system, which lacks Linux's "
            "Landlock: give the Python command itself, or add `--on local` to run in a full copy of the project"
        )
    notify(
        "this system lacks Linux's Landlock. Your files are safe from Python and torch, but not from other "
        "programs that the script starts"
    )


@contextmanager
def surroundings(folder: Path, arguments: Sequence[str], own_folder: str = "") -> Iterator[Surroundings]:
    """Prepare them in a temporary `folder`. A worker of --on has a copy of the project in its `own_folder`."""
    project = Path.cwd()
    found = Surroundings(project, list(arguments), dict(services.VARIABLES), [str(folder), *_DEVICES])
    opened = _choose_caches(found, folder)
    if own_folder:
        found.writable += _copies(own_folder)
    else:
        found.start = linked_copy.copy(project, folder / COPY)
        found.variables["PWD"] = str(found.start)
        names = commands.names_of(project)
        found.arguments = [commands.mapped(word, names, str(found.start)) for word in arguments]
    with _existing(opened), _short_path(folder / "tmp") as temporary:
        found.variables["TMPDIR"] = temporary  # The usual one may hold the user's results.
        found.writable += [str(path) for path in (*opened, *_environments()) if path.is_dir()]
        yield found


@contextmanager
def _short_path(new_folder: Path) -> Iterator[str]:
    new_folder.mkdir()
    if len(os.fsencode(new_folder)) <= MAX_TEMPORARY_PATH or not os.access("/tmp", os.W_OK):
        yield str(new_folder)
        return
    with tempfile.TemporaryDirectory(prefix="anabranch-", dir="/tmp") as short:
        os.symlink(new_folder, f"{short}/tmp")
        yield f"{short}/tmp"


@contextmanager
def _existing(folders: Sequence[Path]) -> Iterator[None]:
    """Make the missing folders, which the script could not, and delete those again that have stayed empty."""
    missing = {path for folder in folders for path in (folder, *folder.parents) if not os.path.lexists(path)}
    for folder in sorted(missing):
        with suppress(OSError):
            folder.mkdir()
    try:
        yield
    finally:
        for folder in sorted(missing, reverse=True):
            with suppress(OSError):
                folder.rmdir()


def _choose_caches(found: Surroundings, folder: Path) -> list[Path]:
    """Return those to open. If a cache shares its folder with the user's files, the script gets a copy instead."""
    named_paths = [Path(os.path.realpath(os.path.expanduser(word))) for word in commands.paths_in(found.arguments)]
    movable = caches.by_variable()
    found.variables[caches.COMPILER_CACHE] = str(movable[caches.COMPILER_CACHE])  # It would follow TMPDIR.
    opened = [cache.resolve() for cache in caches.others() if not _is_precious(cache.resolve())]
    for variable, cache in movable.items():
        if _is_precious(cache) or caches.may_hold_results(variable, cache, named_paths):
            found.variables[variable] = str(linked_copy.copy(cache, folder / variable))
        else:
            opened.append(cache)
    return opened


def _environments() -> list[Path]:
    folders = [Path(name).resolve() for name in (".venv", os.environ.get("VIRTUAL_ENV")) if name]
    return [folder for folder in folders if not _is_precious(folder)]


def _is_precious(folder: Path) -> bool:
    """Whether a folder contains the project, the home or the usual temporary folder."""
    precious = (Path.cwd(), Path.home().resolve(), Path(tempfile.gettempdir()).resolve())
    return any(path.is_relative_to(folder) for path in precious)


def _copies(own_folder: str) -> list[str]:
    if not own_folder:
        return []
    layout = FileLayout.read(own_folder)
    mounted = [path for path in layout.shown if layout.has_view and os.path.isdir(path) and not os.path.islink(path)]
    return [os.path.realpath(path) for path in (own_folder, *mounted)]
