"""A server's append-only file: how large it may grow, and repairing its end.

A server starts with a last file that was cut short (`aof-load-truncated`), but not with one whose end is something
else, as a crash of the machine may leave it. Then everything after the last whole command goes; the file as it was is
kept.
"""

from __future__ import annotations

import shutil
import subprocess
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

FOLDER = "appendonlydir"
_TOOL = "valkey-check-aof"

MOST_BYTES = 2 << 30
_LEAST_BYTES = 64 << 20
_PARAMETER_BYTES = 80  # ten times what a server keeps of one


def rewritten_from(parameters: int) -> int:
    """Bytes from which a run's file is written anew, if by then it has doubled since the last time.

    New versions pass through it all the time. Each time costs a fork, which rounds wait for: so it grows with the
    model, and a small model's stays small (docs/defaults.md)."""
    return max(_LEAST_BYTES, min(MOST_BYTES, _PARAMETER_BYTES * parameters))


@dataclass(frozen=True)
class Repaired:
    """What was cut off the end of `file`, in bytes, and where all of it still is."""

    file: Path
    cut: int
    copy: Path


def size(data: Path) -> int:
    """Bytes that a server has to read from its folder when it starts."""
    total = 0
    for file in (data / FOLDER).glob("*.aof"):
        with suppress(FileNotFoundError):  # the server tidies up
            total += file.stat().st_size
    return total


def repair(data: Path, server: Path) -> Repaired | None:
    """Cut the last append-only file in a server's folder after its last whole command; None if nothing had to be cut.

    `server`: the server's program, which repairs such files when it is called by another name. It must not be running
    on this folder. OSError if the files cannot be read or written.
    """
    if (file := _last(data / FOLDER)) is None or not (size := file.stat().st_size):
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
    """The file that the server appended to last, as its manifest says."""
    newest: tuple[int, Path] | None = None
    for manifest in folder.glob("*.manifest"):
        for line in manifest.read_text(encoding="utf-8", errors="replace").splitlines():
            words = line.split()
            said = dict(zip(words[::2], words[1::2], strict=False))
            if said.get("type") == "i" and said.get("seq", "").isdecimal() and (folder / said["file"]).is_file():
                newest = max(newest or (0, folder), (int(said["seq"]), folder / said["file"]))
    return newest[1] if newest is not None else None


def _free_name(data: Path, name: str) -> Path:
    number = 1
    while (copy := data / f"damaged-{number}-{name}").exists():
        number += 1
    return copy
