"""Packs this release of Anabranch for the machines. A launch keeps that archive until it is finished."""

from __future__ import annotations

import hashlib
import importlib.util
import io
import os
import sys
import tarfile
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from typing import NoReturn

from packaging.requirements import Requirement

from anabranch.errors import UsageError

_LAUNCHER_ONLY = ("pathspec", "protobuf", "pyyaml", "uv")  # Only the launching machine needs them.
#: The releases up to 0.14 import this package. Their launchers encode nothing, and NumPy would refuse this value.
_WITHOUT_ML_DTYPES = "bfloat16 = object()\n"


def requirements() -> list[str]:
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
    for name, data in _files():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)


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


def _read_archive(archive: Path, expected: str) -> list[tuple[str, bytes]]:
    """Return the archive's files. A `git pull` can replace an ignored file, so they must have the record's digest."""
    files = []
    with suppress(tarfile.TarError), tarfile.open(archive) as opened:
        for entry in opened:
            content = opened.extractfile(entry) if entry.isfile() else None
            if content is not None:
                files.append((entry.name, content.read()))
    if _digest_of(files) != expected:
        raise UsageError(
            f"{archive} is not the archive that its launch has made, so it is not run. Delete it, and this release "
            "attaches instead"
        )
    return files


def hand_over(archive: Path, expected: str, arguments: Sequence[str]) -> NoReturn:
    """Replace this process by the archive's `anabranch`, which knows the programs that its launch has installed.

    `expected` is the digest of that release.
    """
    files = _read_archive(archive, expected)
    # Python would also import any other file that it found there.
    folder = Path(tempfile.mkdtemp(prefix="release-", dir=archive.parent)).resolve()
    for name, data in files:
        target = (folder / name).resolve()
        if target.is_relative_to(folder):
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_bytes(data)
    if importlib.util.find_spec("ml_dtypes") is None:
        (folder / "ml_dtypes.py").write_text(_WITHOUT_ML_DTYPES)
    paths = os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")]))
    command = [sys.executable, *module_arguments("anabranch"), *arguments]
    os.execve(sys.executable, command, {**os.environ, "PYTHONPATH": paths})
