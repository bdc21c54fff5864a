"""Packs this release of Anabranch for the machines. A launch keeps that archive until it is finished."""

from __future__ import annotations

import hashlib
import io
import os
import sys
import tarfile
from collections.abc import Iterator, Sequence
from importlib import metadata
from pathlib import Path
from typing import NoReturn

from packaging.requirements import Requirement

_LAUNCHER_ONLY = ("pathspec", "uv")  # Only the launching machine needs them.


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
            yield str(path.relative_to(package.parent)), path.read_bytes()


def digest() -> str:
    """Identify this release by the content of its files, which also tells two checkouts apart."""
    hashed = hashlib.sha256()
    for name, data in _files():
        hashed.update(b"%s %d %s" % (name.encode(), len(data), data))
    return hashed.hexdigest()[:16]


def pack(to: Path) -> str:
    """Write the archive, and return the digest of its files."""
    with tarfile.open(to, "w", format=tarfile.USTAR_FORMAT) as archive:
        for name, data in _files():
            entry = tarfile.TarInfo(name)
            entry.size = len(data)
            archive.addfile(entry, io.BytesIO(data))
    return digest()


def module_arguments(module: str) -> list[str]:
    """Return the arguments with which Python runs a module without importing from the current folder.

    A project's `queue.py` or `anabranch/` would otherwise replace ours. This is `-P -m`, which Python 3.10 lacks.
    The `-m` stays, so that the process is recognizable in `ps`.
    """
    code = (
        "import sys; sys.path[:] = filter(None, sys.path); del sys.argv[:2]; "
        "import runpy; runpy.run_module(sys.argv[0], run_name='__main__', alter_sys=True)"
    )
    return ["-c", code, "-m", module]


def hand_over(archive: Path, arguments: Sequence[str]) -> NoReturn:
    """Replace this process by the archive's `anabranch`, which knows the programs that its launch has installed."""
    folder = archive.with_suffix("")
    with tarfile.open(archive) as opened:
        for entry in opened:
            content = opened.extractfile(entry)
            target = (folder / entry.name).resolve()
            if content is not None and target.is_relative_to(folder.resolve()):
                target.parent.mkdir(parents=True, exist_ok=True)
                target.write_bytes(content.read())
    paths = os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")]))
    command = [sys.executable, *module_arguments("anabranch"), *arguments]
    os.execve(sys.executable, command, {**os.environ, "PYTHONPATH": paths})
