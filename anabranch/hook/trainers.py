"""The list of a launch's processes that train. Each adds its own line, and the launcher reads them all."""

from __future__ import annotations

import os
from pathlib import Path

from anabranch._util.system import IS_WINDOWS, signals

_TERMINATE_SUFFIX = ".terminate"
_listed: set[int] = set()  # A fork inherits this set, but its pid is not in it.


def add_this_process(started: Path) -> None:
    """Append a line with the pid, and the signals that this process ignores."""
    ignored = signals.ignored()
    with started.open("a") as file:
        file.write(" ".join(map(str, [os.getpid(), *ignored])) + "\n")
    if IS_WINDOWS and not is_this_process_listed():
        signals.terminate_once(Path(f"{started}{_TERMINATE_SUFFIX}").exists)
    _listed.add(os.getpid())


def ask_to_terminate(started: Path) -> None:
    """Give the listed processes SIGTERM on Windows, where sending it would kill them without calling a handler."""
    Path(f"{started}{_TERMINATE_SUFFIX}").touch()


def is_this_process_listed() -> bool:
    """Whether this very process, and not its parent, has called `add_this_process`."""
    return os.getpid() in _listed


def started_trainers(started: Path) -> dict[int, list[int]]:
    """Return the pids of the listed processes, each with the signals that it ignores."""
    try:
        lines = started.read_text().split("\n")[:-1]
    except FileNotFoundError:
        return {}
    trainers = {}
    for line in lines:
        pid, *ignored = map(int, line.split())
        trainers[pid] = ignored
    return trainers
