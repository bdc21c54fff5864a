"""Sizing and repair of the append-only file.

The server loads a truncated file (`aof-load-truncated`), but not one that ends in garbage after a machine crash.
Repair cuts it after the last complete command and keeps a backup.
"""

from __future__ import annotations

import shutil
import subprocess
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

FOLDER = "appendonlydir"
_TOOL = "valkey-check-aof"

MAX_BYTES = 2 << 30
_MIN_BYTES = 64 << 20
_PARAMETER_BYTES = 80  # ten times the server's memory per parameter


def rewritten_from(parameters: int) -> int:
    """Return the minimum file size for a rewrite (it must also have doubled). Each rewrite forks and delays rounds,
    so the threshold grows with the model."""
    return max(_MIN_BYTES, min(MAX_BYTES, _PARAMETER_BYTES * parameters))


@dataclass(frozen=True)
class Repaired:
    """The result of repairing Redis's append-only file: the bytes `cut` from `file`, and the backup `copy`."""

    file: Path
    cut: int
    copy: Path


def size(data: Path) -> int:
    """Bytes that a server has to read from its folder when it starts."""
    total = 0
    for file in (*(data / FOLDER).glob("*.aof"), *(data / FOLDER).glob("snapshot-*.rdb")):
        with suppress(FileNotFoundError):  # the server tidies up
            total += file.stat().st_size
    return total


def repair(data: Path, server: Path) -> Repaired | None:
    """Cut the last append-only file in a server's folder after its last whole command; None if nothing had to be cut.

    `server`: the server's program, which repairs such files when it is called by another name. It must not be running
    on this folder. OSError if the files cannot be read or written.
    """
    file = _last(data / FOLDER)
    if file is None or not (size := file.stat().st_size):
        return None
    copy = _free_name(data, file.name)
    shutil.copyfile(file, copy)
    copy.chmod(0o600)
    subprocess.run([_TOOL, "--fix", file], executable=server, input=b"y\n", capture_output=True, check=False)
    cut = size - file.stat().st_size
    if not cut:
        copy.unlink()
        return None
    return Repaired(file, cut, copy)


def _last(folder: Path) -> Path | None:
    """Find the newest incremental file in the manifest."""
    newest: tuple[int, Path] | None = None
    for manifest in folder.glob("*.manifest"):
        for line in manifest.read_text(encoding="utf-8", errors="replace").splitlines():
            words = line.split()
            entry = dict(zip(words[::2], words[1::2], strict=False))
            if entry.get("type") == "i" and entry.get("seq", "").isdecimal() and (folder / entry["file"]).is_file():
                newest = max(newest or (0, folder), (int(entry["seq"]), folder / entry["file"]))
    if newest is None:
        return None
    return newest[1]


def _free_name(data: Path, name: str) -> Path:
    number = 1
    while (copy := data / f"damaged-{number}-{name}").exists():
        number += 1
    return copy
