"""Finds a Python of the launched program that has loaded torch without our start-up hook, and so cannot join.

The hook lists each process in which it sees torch being imported. This check needs Linux or Windows.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from anabranch._util.system import IS_WINDOWS, processes
from anabranch.errors import UsageError
from anabranch.hook.startup.sitecustomize import TORCH_USERS
from anabranch.launch.local.process_family import Family


def find(family: Family, started: Path) -> str:
    """Return the program of such a process, or ""."""
    unknown = sorted(family.keys() - _attached(started))
    with_torch = [family[pid] for pid in unknown if processes.has_library(pid, "torch_python")]
    attached = _attached(started)  # A process is listed before it loads torch, so the order of these lines matters.
    for process in with_torch:
        line_of_descent = [process, *family.ancestors(process)]
        if attached.isdisjoint(ancestor.pid for ancestor in line_of_descent):
            return processes.program_of(process.pid) or "a Python"
    return ""


def describe(python: str) -> str:
    """Explain why a script of this Python would train alone, and give the remedy."""
    path_file = path_file_of(python)
    if path_file is not None:
        return (
            f"{python} is a portable Python, which ignores PYTHONPATH, so its script would train alone. Rename "
            f"{path_file} to {path_file.name}.off, and put any folders of your own that it lists into PYTHONPATH"
        )
    return (
        f"{python} loads torch out of Anabranch's reach, so it would train alone. "
        "Start the script with the `python` on PATH, or add to PYTHONPATH instead of replacing it, as in "
        f"`{'set PYTHONPATH=%CD%;%PYTHONPATH%' if IS_WINDOWS else 'export PYTHONPATH=$PWD:$PYTHONPATH'}`. "
        "Do not clear the environment (env -i, sudo), and do not give Python -E, -I or -S"
    )


def path_file_of(program: str) -> Path | None:
    """Return the file that fixes the module path of a portable Python, if the program is one."""
    if not (os.path.isabs(program) and Path(program).name.lower().startswith("python")):
        return None
    return next(Path(program).parent.glob("python*._pth"), None)


def refuse_portable_python(program: str) -> None:
    """One that a batch file starts is found only when it loads torch."""
    python = processes.find_program(program)
    if path_file_of(python) is not None:
        raise UsageError(describe(python))


def _attached(started: Path) -> set[int]:
    with suppress(FileNotFoundError):
        return set(map(int, Path(f"{started}{TORCH_USERS}").read_text().split()))
    return set()
