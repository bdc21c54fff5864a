"""Packs this release of Anabranch for the machines. A launch keeps that archive until it is finished."""

from __future__ import annotations

import hashlib
import io
import os
import re
import tarfile
from collections.abc import Iterable, Iterator
from contextlib import suppress
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement

_LAUNCHER_ONLY = ("pathspec", "protobuf", "pyyaml", "uv")  # Only the launching machine needs them.
_VERSION = re.compile(rb'^VERSION = "([\w.+-]+)"', re.MULTILINE)


def requirements() -> list[str]:
    """Return the packages that Anabranch needs on a machine."""
    listed = map(Requirement, metadata.requires("anabranch") or ())
    return [
        str(requirement)
        for requirement in listed
        if "extra" not in str(requirement.marker) and requirement.name not in _LAUNCHER_ONLY
    ]


def _files() -> Iterator[tuple[str, bytes]]:
    package = Path(__file__).parents[2]
    for folder, folders, files in os.walk(package):
        folders[:] = sorted(set(folders) - {"__pycache__"})
        for path in (Path(folder, name) for name in sorted(files)):
            yield path.relative_to(package.parent).as_posix(), path.read_bytes()


def digest() -> str:
    """Identify this release by the content of its files, which also tells two checkouts apart."""
    return _digest_of(_files())


def _digest_of(files: Iterable[tuple[str, bytes]]) -> str:
    hashed = hashlib.sha256()
    for name, data in files:
        hashed.update(b"%s %d %s" % (name.encode(), len(data), data))
    return hashed.hexdigest()[:16]


def pack(to: Path) -> str:
    """Write the archive, and return the digest of its files."""
    files = list(_files())
    with tarfile.open(to, "w", format=tarfile.USTAR_FORMAT) as archive:
        for name, data in files:
            entry = tarfile.TarInfo(name)
            entry.size = len(data)
            archive.addfile(entry, io.BytesIO(data))
    return _digest_of(files)


def copy(folder: Path) -> None:
    """Write this release's package into a folder, from which Python can then import it."""
    for name, data in _files():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)


def module_arguments(module: str) -> list[str]:
    """Return the arguments with which Python runs a module without importing from the current folder.

    A project's `queue.py` or `anabranch/` would otherwise replace ours.
    """
    return ["-P", "-m", module]


def version_in(archive: Path) -> str:
    """Return the version of the release in a launch's archive, or "" if it cannot be read. Nothing in it is run."""
    with suppress(OSError, KeyError, tarfile.TarError), tarfile.open(archive) as opened:
        file = opened.extractfile("anabranch/_version.py")
        if file is not None and (found := _VERSION.search(file.read())):
            return found[1].decode()
    return ""
