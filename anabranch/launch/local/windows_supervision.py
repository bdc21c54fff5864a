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
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

from anabranch._util.system import signals, windows
from anabranch.launch.hook import trainers
from anabranch.launch.local.process_family import Family, ProcessInfo
from anabranch.launch.local.supervision import LINGER_S, MustEnd

log = logging.getLogger("anabranch.launch")

_POLL_INTERVAL_S = 0.1
_SILENT_WAIT_S = 2.0


def supervise(start: Callable[..., subprocess.Popen[bytes]], started: Path, must_end: MustEnd) -> int:
    """Run a program to its end, and return its exit status, which is negative for a signal."""
    received = signals.queued(signals.ENDING)
    with closing(windows.JobObject()) as job:
        program = job.start(start)
        supervisor = _Supervisor(job, started, received, must_end)
        while program.poll() is None:
            supervisor.poll()
        status = program.returncode or supervisor.await_leftovers()
    return -supervisor.ending_signal or status


class _Supervisor:
    def __init__(self, job: windows.JobObject, started: Path, received: deque[int], must_end: MustEnd) -> None:
        self.ending_signal = 0  # for which this process has ended the program
        self._job = job
        self._started = started
        self._received = received
        self._must_end = must_end

    def poll(self) -> None:
        if self._must_end(self._family):
            self._job.kill()
        if signal.SIGTERM in self._received:
            self.ending_signal = signal.SIGTERM
            trainers.ask_to_terminate(self._started)
            if not self._live_trainers():  # Otherwise a batch file would go on with its next command.
                self._job.kill()
        time.sleep(_POLL_INTERVAL_S)

    def await_leftovers(self) -> int:
        """Wait for trainers that a batch file has begun with `start`, and return the status of one that fails."""
        ended_at = time.monotonic()
        give_up_at = ended_at + LINGER_S
        has_warned = False
        handles = {}
        with ExitStack() as stack:
            while family := self._family():
                for pid in family:
                    if pid not in handles:
                        handles[pid] = stack.enter_context(windows.opened_process(pid))
                if self._live_trainers() or not self._started.exists():  # A trainer may still be loading.
                    give_up_at = time.monotonic() + LINGER_S
                names = ", ".join(f"{process.name} ({pid})" for pid, process in family.items())
                if time.monotonic() > ended_at + _SILENT_WAIT_S and not has_warned:
                    has_warned = True
                    log.warning("the program has ended; waiting for the processes that it left: %s", names)
                if has_warned and signal.SIGINT in self._received:  # They may have a console of their own.
                    self._received.append(signal.SIGTERM)
                if time.monotonic() > give_up_at:
                    log.warning("ending the processes that the program left: %s", names)
                    break
                self.poll()
            have_trained = handles.keys() & trainers.started_trainers(self._started).keys()
            return max((windows.exit_status(handles[pid]) for pid in have_trained), default=0)

    def _live_trainers(self) -> set[int]:
        return trainers.started_trainers(self._started).keys() & self._job.pids()

    def _family(self) -> Family:
        family = Family()
        for pid in self._job.pids():
            name = os.path.basename(windows.program_of(pid))
            family[pid] = ProcessInfo(pid, parent=0, group=0, name=name, marked=True)
        return family
