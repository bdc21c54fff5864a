"""Runs a launched program, and waits until all of its processes have ended. None outlives the launcher.

The program may be a shell or another wrapper, with its trainers somewhere below. `signal_relay.py` decides which of
these processes get the launcher's signals.
"""

from __future__ import annotations

import ctypes
import logging
import os
import signal
import subprocess
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from enum import Enum, auto
from functools import partial
from pathlib import Path

from anabranch._util.system import IS_LINUX, signals
from anabranch.hook.trainers import started_trainers
from anabranch.launch.local import process_family
from anabranch.launch.local.process_family import Family, send
from anabranch.launch.local.signal_relay import RELAYED_SIGNALS, SignalRelay, is_terminating, live_trainers

log = logging.getLogger("anabranch.launch")

LINGER_S = 30.0  # for processes that the program has left behind, before SIGTERM, and again before SIGKILL

_POLL_INTERVAL_S = 0.05
_LEFTOVER_POLL_INTERVAL_S = 0.25
_SPREAD_S = 0.2  # for a sender that signals many processes, one after another
_SILENT_WAIT_S = 2.0  # Leftovers that end within this time get no message.
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36

#: Says whether to kill the program. It gets a function that lists the program's processes, which takes a moment.
MustEnd = Callable[[Callable[[], Family]], bool]


def supervise(start: Callable[..., subprocess.Popen[bytes]], started: Path, must_end: MustEnd) -> int:
    """Run a program to its end, and return its exit status, which is negative for a signal.

    `start` takes more arguments for `Popen`. The program's environment names the file `started`, which lists its
    trainers, and whose folder has a unique name. `must_end` is asked at every poll.
    """
    received = signals.queued(RELAYED_SIGNALS)
    prctl = ctypes.CDLL(None).prctl if IS_LINUX else lambda *_: 0
    prctl(_PR_SET_CHILD_SUBREAPER, 1)
    program = start(close_fds=False, preexec_fn=lambda: prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL)))
    with _guarded(started.parent) as guard, closing(SignalRelay(program.pid, started)) as relay:
        status = _Supervisor(program.pid, started, guard, relay).run(received, must_end)
    program.returncode = status  # The supervisor has reaped it.
    return status


@contextmanager
def _guarded(folder: Path) -> Iterator[int]:
    """Start the process that kills the program if this one is killed, and yield its pid."""
    command = process_family.guard_command()
    with subprocess.Popen(
        command, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, start_new_session=True
    ) as guard:
        assert guard.stdin is not None
        guard.stdin.write(os.fsencode(folder))
        yield guard.pid
        guard.kill()


class _LeftoverStage(Enum):
    """How far the supervisor has gone with the processes that an ended program has left behind."""

    WAITING_SILENTLY = auto()
    WAITING = auto()  # The user has been warned.
    TERMINATED = auto()  # They have got SIGTERM, and SIGKILL comes next.


class _Supervisor:
    """Waits until a launched program and all of its descendants have ended. `supervise` calls `run` once."""

    def __init__(self, program: int, started: Path, guard: int, relay: SignalRelay) -> None:
        self._program = program
        self._started = started
        self._guard = guard
        self._relay = relay
        self._statuses: dict[int, int] = {}  # of the program, and of the orphans that this process has adopted
        self._leftover_stage = _LeftoverStage.WAITING_SILENTLY
        self._leftovers_since: float | None = None

    def run(self, received: deque[int], must_end: MustEnd) -> int:
        """Return the exit status. `received` fills with the launcher's signals."""
        relay = self._relay
        while True:
            if must_end(partial(process_family.descendants, os.getpid())):
                family = self._family()
                send(family, signal.SIGSTOP)  # Otherwise a shell may start its next command.
                send(family, signal.SIGKILL)
            self._reap()
            status = self._statuses.get(self._program)
            if status is not None and not self._family():
                self._reap()
                if received and is_terminating(received[-1]):
                    return self._exit_status(received[-1])
                return self._exit_status(relay.ending_signal)
            has_failed = status not in (None, 0)
            if received or (has_failed and not relay.ending_signal):
                time.sleep(_SPREAD_S)
                number = received.popleft() if received else signal.SIGTERM  # A failed wrapper ends the rest.
                relay.receive(number, self._family)
            if relay.ending_signal:
                relay.pass_on_ending(self._family())
            if status is not None:
                self._end_leftovers(self._family())
            has_only_leftovers = status is not None and not relay.ending_signal
            time.sleep(_LEFTOVER_POLL_INTERVAL_S if has_only_leftovers else _POLL_INTERVAL_S)

    def _reap(self) -> None:
        with suppress(ChildProcessError):
            while True:
                pid, wait_status = os.waitpid(-1, os.WNOHANG)
                if pid == 0:
                    return
                self._statuses[pid] = os.waitstatus_to_exitcode(wait_status)

    def _family(self) -> Family:
        """Return the program's live processes, without the launcher's own helpers."""
        family = process_family.find(self._started.parent.name, os.getpid())
        for pid in (self._guard, *self._relay.witness_pids()):
            family.pop(pid, None)
        return family

    def _end_leftovers(self, family: Family) -> None:
        """Wait for trainers in the background without a limit, also while they load, but not for a daemon."""
        now = time.monotonic()
        if self._leftovers_since is None or live_trainers(self._started, family):
            self._leftovers_since = now
        waited_s = now - self._leftovers_since
        if not family or waited_s < _SILENT_WAIT_S:
            return
        names = ", ".join(f"{process.name} ({pid})" for pid, process in family.items())
        if self._leftover_stage is _LeftoverStage.WAITING_SILENTLY:
            self._leftover_stage = _LeftoverStage.WAITING
            log.warning("the program has ended; waiting for the processes that it left: %s", names)
        if not self._relay.ending_signal and not self._started.exists():  # A trainer may still be loading.
            self._leftovers_since = now
        elif waited_s > 2 * LINGER_S:
            send(family, signal.SIGKILL)
        elif waited_s > LINGER_S and self._leftover_stage is _LeftoverStage.WAITING:
            self._leftover_stage = _LeftoverStage.TERMINATED
            log.warning("ending the processes that the program left: %s", names)
            send(family, signal.SIGTERM)

    def _exit_status(self, ending_signal: int) -> int:
        """A wrapper's success does not hide a signal, or the failure of a trainer that it left behind."""
        trainers = started_trainers(self._started)
        status = self._statuses[self._program]
        if status or self._program in trainers:
            return status
        for pid in trainers:
            if self._statuses.get(pid):
                return self._statuses[pid]
        return -ending_signal
