"""Finds a Python of the launched program that has loaded torch without our start-up hook, and so cannot join.

The hook lists each process in which it sees torch being imported. This check needs Linux.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from anabranch.launch.hook.startup.sitecustomize import TORCH_USERS
from anabranch.launch.local.process_family import PROC, Family


def find(family: Family, started: Path) -> str:
    """Return a sentence about such a process with the remedy, or ""."""
    with_torch = [process for process in family.values() if _has_torch(process.pid)]
    attached = _attached(started)  # A process is listed before it loads torch, so the order of these lines matters.
    for process in with_torch:
        line_of_descent = [process, *family.ancestors(process)]
        if attached.isdisjoint(ancestor.pid for ancestor in line_of_descent):
            return (
                f"{_program_name(process.pid)} loads torch out of Anabranch's reach, so it would train alone. "
                "Start the script with the `python` on PATH, or add to PYTHONPATH instead of replacing it, as in "
                "`export PYTHONPATH=$PWD:$PYTHONPATH`. Do not clear the environment (env -i, sudo), and do not "
                "give Python -E, -I or -S"
            )
    return ""


def _has_torch(pid: int) -> bool:
    with suppress(OSError):
        return b"/libtorch_python.so" in (PROC / str(pid) / "maps").read_bytes()
    return False


def _attached(started: Path) -> set[int]:
    with suppress(FileNotFoundError):
        return set(map(int, Path(f"{started}{TORCH_USERS}").read_text().split()))
    return set()


def _program_name(pid: int) -> str:
    with suppress(OSError):
        return (PROC / str(pid) / "cmdline").read_bytes().partition(b"\0")[0].decode(errors="replace")
    return "a Python"
