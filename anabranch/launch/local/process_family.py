"""Finds the processes of a launched program, including those whose parents have ended.

As a script, this is the guard that kills them once `anabranch launch` is gone. It needs only the standard library.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

PROC = Path("/proc")
_SHELLS = frozenset({"sh", "ash", "bash", "dash", "ksh", "zsh", "csh", "tcsh", "fish", "busybox"})


@dataclass(frozen=True)
class ProcessInfo:
    """A live process, as the operating system lists it."""

    pid: int
    parent: int
    group: int
    name: str
    marked: bool  # Its environment shows that it belongs to the program.
    caught: int = 0  # bit n - 1: it has a handler for signal n; known on Linux only
    cpu_s: float | None = None  # with that of the children that it has waited for; likewise

    @property
    def is_shell(self) -> bool:
        return self.name in _SHELLS

    def catches(self, number: int) -> bool:
        return bool(self.caught >> (number - 1) & 1)


class Family(dict[int, ProcessInfo]):
    """A launched program's live processes at one moment, by pid."""

    def ancestors(self, process: ProcessInfo) -> Iterator[ProcessInfo]:
        while process.parent in self:
            process = self[process.parent]
            yield process

    def is_orphan(self, process: ProcessInfo) -> bool:
        """Whether the process's parent has ended, or does not belong to the program."""
        return process.parent not in self


def find(mark: str, parent: int | None = None) -> Family:
    """Return the processes with `mark` in their environment, the children of `parent`, and all their descendants."""
    has_proc = (PROC / "self/stat").exists()
    everyone = list(_from_proc(mark) if has_proc else _from_ps(mark))
    family = Family()
    new = [process for process in everyone if process.marked or process.parent == parent]
    while new:
        family.update((process.pid, process) for process in new)
        new = [process for process in everyone if process.parent in family and process.pid not in family]
    family.pop(os.getpid(), None)
    return family


def send(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def _from_proc(mark: str) -> Iterator[ProcessInfo]:
    for folder in PROC.glob("[0-9]*"):
        try:
            head, _, tail = (folder / "stat").read_text(errors="replace").rpartition(")")
        except OSError:
            continue
        fields = tail.split()
        if not fields or fields[0] in "ZX":
            continue
        name = head.partition("(")[2]
        marked = False
        with suppress(OSError):  # Other users' processes are private.
            name = (folder / "exe").readlink().name  # `stat` has the script's name instead of the shell's.
            marked = os.fsencode(mark) in (folder / "environ").read_bytes()
        cpu_s = sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
        yield ProcessInfo(
            pid=int(folder.name),
            parent=int(fields[1]),
            group=int(fields[2]),
            name=name,
            marked=marked,
            caught=int(fields[31]),
            cpu_s=cpu_s,
        )


def _from_ps(mark: str) -> Iterator[ProcessInfo]:
    command = ["ps", "axeww", "-o", "pid=", "-o", "ppid=", "-o", "pgid=", "-o", "stat=", "-o", "command="]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, errors="replace") as ps:
        lines = ps.communicate()[0].splitlines()
    for words in map(str.split, lines):
        if len(words) > 4 and "".join(words[:3]).isdecimal() and int(words[0]) != ps.pid and words[3][0] != "Z":
            pid, parent, group = map(int, words[:3])
            yield ProcessInfo(pid, parent, group, Path(words[4]).name, any(mark in word for word in words[4:]))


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
