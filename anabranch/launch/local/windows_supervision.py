"""Runs a launched program on Windows, as `supervision.py` does elsewhere. No process outlives the launcher.

Ctrl-C needs no relay, because every process of a console gets it.
"""

from __future__ import annotations

import sys

assert sys.platform == "win32"

import logging
import os
import signal
import subprocess
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import ExitStack, closing
from ctypes.wintypes import HANDLE
from pathlib import Path

from anabranch._util.system import processes, signals, windows
from anabranch.hook import trainers
from anabranch.launch.local.process_family import Family, ProcessInfo
from anabranch.launch.local.supervision import LINGER_S, MustEnd

log = logging.getLogger("anabranch.launch")

_POLL_INTERVAL_S = 0.1
_SILENT_WAIT_S = 2.0
_SHELLS = ("cmd.exe", "powershell.exe", "pwsh.exe")


def supervise(start: Callable[..., subprocess.Popen[bytes]], started: Path, must_end: MustEnd) -> int:
    """Run a program to its end, and return its exit status, which is negative for a signal."""
    received = signals.queued(signals.ENDING)
    with closing(windows.JobObject()) as job, ExitStack() as stack:
        return _WindowsProcessSupervisor(job, started, received, must_end, stack).run(job.start(start))


class _WindowsProcessSupervisor:
    """Waits for a program whose processes are in one job object, and decides its exit status."""

    def __init__(
        self, job: windows.JobObject, started: Path, received: deque[int], must_end: MustEnd, stack: ExitStack
    ) -> None:
        self._job = job
        self._started = started
        self._received = received
        self._must_end = must_end
        self._stack = stack
        self._handles: dict[int, HANDLE] = {}  # of the processes whose status may count

    def run(self, program: subprocess.Popen[bytes]) -> int:
        """Wait for the program, and return its status, or that of a trainer whose failure a shell has hidden."""
        is_shell = os.path.basename(processes.program_of(program.pid)).lower() in _SHELLS
        while program.poll() is None:
            if is_shell:  # It goes on after a command has failed, and then often ends with status 0.
                self._keep_statuses(self._live_trainers())
            self._poll()
        if program.returncode == 0:
            self._await_leftovers()
        if signal.SIGTERM in self._received:
            return -signal.SIGTERM
        trainer = next(reversed(trainers.started_trainers(self._started)), None)
        if program.returncode or trainer not in self._handles:
            return program.returncode
        return windows.exit_status(self._handles[trainer])

    def _keep_statuses(self, pids: Iterable[int]) -> None:
        for pid in pids:
            if pid not in self._handles:
                self._handles[pid] = self._stack.enter_context(windows.opened_process(pid))

    def _poll(self) -> None:
        if self._must_end(self._family):
            self._job.kill()
        if signal.SIGTERM in self._received:
            trainers.ask_to_terminate(self._started)
            if not self._live_trainers():  # Otherwise a batch file would go on with its next command.
                self._job.kill()
        time.sleep(_POLL_INTERVAL_S)

    def _await_leftovers(self) -> None:
        """Wait for trainers in the background without a limit, also while they load, but not for a daemon."""
        ended_at = time.monotonic()
        give_up_at = ended_at + LINGER_S
        has_warned = False
        while family := self._family():
            self._keep_statuses(family)
            if self._live_trainers() or not self._started.exists():
                give_up_at = time.monotonic() + LINGER_S
            names = ", ".join(f"{process.name} ({pid})" for pid, process in family.items())
            if time.monotonic() > ended_at + _SILENT_WAIT_S and not has_warned:
                has_warned = True
                log.warning("the program has ended; waiting for the processes that it left: %s", names)
            if has_warned and signal.SIGINT in self._received:  # They may have a console of their own.
                self._received.append(signal.SIGTERM)
            if time.monotonic() > give_up_at:
                log.warning("ending the processes that the program left: %s", names)
                return
            self._poll()

    def _live_trainers(self) -> set[int]:
        return trainers.started_trainers(self._started).keys() & self._job.pids()

    def _family(self) -> Family:
        family = Family()
        for pid in self._job.pids():
            name = os.path.basename(processes.program_of(pid))
            family[pid] = ProcessInfo(pid, parent=0, group=0, name=name, marked=True)
        return family
