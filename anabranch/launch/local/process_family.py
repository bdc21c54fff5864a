"""Finds the processes of a launched program, including those whose parents have ended.

As a script, this is the guard that kills them once `anabranch launch` is gone. It imports nothing else of ours.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

_SHELLS = frozenset({"sh", "ash", "bash", "dash", "ksh", "zsh", "csh", "tcsh", "fish", "busybox"})


@dataclass(frozen=True)
class ProcessInfo:
    """A live process, as the operating system lists it."""

    pid: int
    parent: int
    group: int
    name: str
    marked: bool  # Its environment shows that it belongs to the program.
    cpu_s: float | None = None  # with that of the children that it has waited for, on Linux

    @property
    def is_shell(self) -> bool:
        return self.name in _SHELLS

    def catches(self, number: int) -> bool:
        """Whether the process has a handler for this signal. Only Linux tells that, and psutil does not offer it."""
        with suppress(OSError):
            mask = Path(f"/proc/{self.pid}/status").read_bytes().partition(b"\nSigCgt:")[2][:17]
            return bool(int(mask or b"0", 16) >> (number - 1) & 1)
        return False


class Family(dict[int, ProcessInfo]):
    """A launched program's live processes at one moment, by pid."""

    def ancestors(self, process: ProcessInfo) -> Iterator[ProcessInfo]:
        """Yield the process's ancestors within the program, beginning with its parent."""
        while process.parent in self:
            process = self[process.parent]
            yield process

    def is_orphan(self, process: ProcessInfo) -> bool:
        """Whether the process's parent has ended, or does not belong to the program."""
        return process.parent not in self


def find(mark: str, parent: int | None = None) -> Family:
    """Return the processes with `mark` in their environment, the children of `parent`, and all their descendants."""
    children: dict[int, list[psutil.Process]] = defaultdict(list)
    parents: dict[int, int] = {}
    marked: dict[int, psutil.Process] = {}
    for pid in psutil.pids():
        with suppress(psutil.Error, OSError):
            process = psutil.Process(pid)
            parents[pid] = process.ppid()
            children[parents[pid]].append(process)
            if _is_marked(process, mark):
                marked[pid] = process
    family = Family()
    waiting = [*marked.values(), *(() if parent is None else children.pop(parent, ()))]
    for process in waiting:
        found = _described(process, parents[process.pid], marked=process.pid in marked)
        if found is not None:
            family[found.pid] = found
            waiting += children.pop(found.pid, ())
    family.pop(os.getpid(), None)
    return family


def descendants(parent: int) -> Family:
    """Like `find`, but several times cheaper, because it reads no environment."""
    family = Family()
    with suppress(psutil.Error):
        for process in psutil.Process(parent).children(recursive=True):
            with suppress(psutil.Error):
                if found := _described(process, process.ppid(), marked=False):
                    family[found.pid] = found
    return family


def guard_command() -> list[str]:
    """Return the command that runs this file as the guard, isolated from the user's packages and start-up hooks."""
    code = "import runpy, sys; sys.path.append(sys.argv[1]); runpy.run_path(sys.argv[2], run_name='__main__')"
    return [sys.executable, "-I", "-S", "-c", code, str(Path(psutil.__file__).parents[1]), __file__]


def send(pids: Iterable[int], number: int) -> None:
    """Send a signal to each of these processes that still exists and is ours."""
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def _is_marked(process: psutil.Process, mark: str) -> bool:
    with suppress(psutil.Error, OSError):  # Other users' processes are private.
        return any(mark in value for value in process.environ().values())
    return False


def _described(process: psutil.Process, parent: int, *, marked: bool) -> ProcessInfo | None:
    """Describe a process, or return None if it has ended."""
    try:
        if process.status() in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD):
            return None
        found = process.as_dict(["exe", "name", "cpu_times"])  # What is private is None.
        group = os.getpgid(process.pid)
    except psutil.Error, OSError:
        return None
    name = os.path.basename(found["exe"] or found["name"] or "")  # `name` is the script's instead of the shell's.
    cpu_s = sum(found["cpu_times"][:4]) if found["cpu_times"] else None
    return ProcessInfo(process.pid, parent, group, name, marked, cpu_s)


def _guard() -> None:
    """Read the launcher's folder from a pipe, whose end means that the launcher has exited."""
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    name = os.fsdecode(sys.stdin.buffer.read())
    if not name:
        return
    folder = Path(name)
    killed = set[int]()
    while True:
        new = find(folder.name).keys() - killed
        if not new:
            break
        send(new, signal.SIGSTOP)  # Otherwise a shell may start its next command when the current one dies.
        send(new, signal.SIGKILL)
        killed |= new
    shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    _guard()
