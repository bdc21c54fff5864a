"""Passes signals to a launched program, whose trainers may sit below shells and other wrappers, and waits for it.

- A trainer gets a terminating signal once, because a second one would end it before it has sent its work.
- All other processes get it when the trainers have ended. Until then, a trainer needs its loader processes and the
  wrappers that read its output, and no wrapper has a signal to forward.
- Shells above a trainer are paused meanwhile, so that they do not go on to their next command. So is a parent of
  several ranks, such as torchrun, which would end the others when the first one exits.
- No process outlives the launcher.
"""

from __future__ import annotations

import ctypes
import logging
import os
import shutil
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from anabranch.launch.hook.trainers import started_trainers
from anabranch.launch.local import process_family
from anabranch.launch.local.process_family import Family, ProcessInfo, send

log = logging.getLogger("anabranch.launch")

LINGER_S = 30.0  # for processes that the program has left behind, before SIGTERM, and again before SIGKILL

_LOOK_S = 0.05
_SPREAD_S = 0.2  # for a sender that signals many processes, one after another
_MENTION_S = 2.0
_STORE_S = 10.0  # Ranks that all still run after this time may be waiting for torchrun's store.
_TERMINATING = ("SIGTERM", "SIGHUP", "SIGINT", "SIGQUIT")
_OTHERS = ("SIGUSR1", "SIGUSR2")
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36


def supervise(
    start: Callable[..., subprocess.Popen[bytes]], started: Path, must_end: Callable[[Callable[[], Family]], bool]
) -> int:
    """Run a program to its end, and return its exit status, which is negative for a signal.

    `start` takes more arguments for `Popen`. The program's environment names the file `started`, which lists its
    trainers, and whose folder has a unique name. `must_end` is asked regularly whether to kill the program, and gets
    a function that lists its processes.
    """
    if os.name != "posix":  # Every process of a console gets Ctrl-C.
        program = start()
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        return program.wait()
    received: deque[int] = deque()
    for number in (getattr(signal, name) for name in (*_TERMINATING, *_OTHERS)):
        if signal.getsignal(number) != signal.SIG_IGN:  # Under nohup, the program inherits that it is ignored.
            signal.signal(number, lambda number, _: received.append(number))
    prctl = ctypes.CDLL(None).prctl if sys.platform.startswith("linux") else lambda *_: 0
    prctl(_PR_SET_CHILD_SUBREAPER, 1)
    program = start(close_fds=False, preexec_fn=lambda: prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL)))
    with _guarded(started.parent) as guard, ExitStack() as stack:
        witnesses = _Witness(outside=False), _Witness(outside=True)
        for witness in witnesses:
            stack.callback(witness.close)
        status = _Supervisor(program.pid, started, guard, *witnesses).run(received, must_end)
    program.returncode = status  # The supervisor has reaped it.
    return status


@contextmanager
def _guarded(folder: Path) -> Iterator[int]:
    """Start the process that kills the program if this one is killed, and yield its pid."""
    command = [sys.executable, "-I", "-S", process_family.__file__]
    with subprocess.Popen(
        command, 0, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, start_new_session=True
    ) as guard:
        assert guard.stdin is not None
        guard.stdin.write(os.fsencode(folder))
        yield guard.pid
        guard.kill()


class _Witness:
    """An idle process whose death shows that a signal was not sent to the launcher alone.

    A terminal and `timeout` signal the whole process group. Slurm and systemd also reach processes `outside` it.
    """

    def __init__(self, *, outside: bool) -> None:
        self._outside = outside
        self.process = self._start()

    def _start(self) -> subprocess.Popen[bytes]:
        pipe = subprocess.PIPE
        return subprocess.Popen(
            [shutil.which("cat") or "/bin/cat"], 0, stdin=pipe, stdout=pipe, start_new_session=self._outside, cwd="/"
        )

    def was_signalled(self) -> bool:
        """Whether a signal has come since the last call. A process with a fatal signal pending cannot answer."""
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        with suppress(BrokenPipeError):
            self.process.stdin.write(b"?")
            if self.process.stdout.read(1):
                return False
        self.close()
        self.process = self._start()
        return True

    def close(self) -> None:
        self.process.communicate()


class _Supervisor:
    def __init__(self, program: int, started: Path, guard: int, in_group: _Witness, outside: _Witness) -> None:
        self._program = program
        self._started = started
        self._guard = guard
        self._witnesses = (in_group, outside)
        self._statuses: dict[int, int] = {}  # of the program, and of the orphans that this process has adopted
        self._ending = 0  # the latest terminating signal
        self._direct: set[int] = set()  # processes to which its sender has sent it too
        self._told: set[int] = set()  # processes to which it was passed
        self._all_told = False
        self._ending_at = 0.0
        self._ranks: set[ProcessInfo] = set()  # trainers with a common parent that were told
        self._paused: set[int] = set()
        self._left_at: float | None = None  # since when only leftovers run
        self._warnings = 0

    def run(self, received: deque[int], must_end: Callable[[Callable[[], Family]], bool]) -> int:
        while True:
            if must_end(self._family):
                family = self._family()
                send(family, signal.SIGSTOP)  # Otherwise a shell may start its next command.
                send(family, signal.SIGKILL)
            self._reap()
            status = self._statuses.get(self._program)
            if status is not None and not self._family():
                self._reap()
                return self._status(received[-1] if received and _terminates(received[-1]) else self._ending)
            if received or (status and not self._ending):
                time.sleep(_SPREAD_S)
                self._take(received.popleft() if received else signal.SIGTERM)  # A failed wrapper ends the rest.
            if self._ending:
                self._pass_on(self._family())
            if status is not None:
                self._end_leftovers(self._family())
            time.sleep(_LOOK_S if status is None or self._ending else 5 * _LOOK_S)

    def _reap(self) -> None:
        with suppress(ChildProcessError):
            while (child := os.waitpid(-1, os.WNOHANG))[0]:
                self._statuses[child[0]] = os.waitstatus_to_exitcode(child[1])

    def _family(self) -> Family:
        family = process_family.find(self._started.parent.name, os.getpid())
        for pid in (self._guard, *(witness.process.pid for witness in self._witnesses)):
            family.pop(pid, None)
        return family

    def _trainers(self, family: Family) -> list[ProcessInfo]:
        """Return the live trainers, without the ranks that another trainer has started and signals itself."""
        trainers = [family[pid] for pid in started_trainers(self._started) if pid in family]
        return [one for one in trainers if not any(above in trainers for above in family.ancestors(one))]

    def _take(self, number: int) -> None:
        in_group, outside = (witness.was_signalled() for witness in self._witnesses)
        family = self._family()
        direct = {pid for pid, one in family.items() if outside or (in_group and one.group == os.getpgrp())}
        if _terminates(number):
            self._ending = number
            self._direct = direct
            self._told = set()
            self._all_told = False
            self._ending_at = time.monotonic()
            return
        # A wrapper with a handler, such as one that requeues the job, decides what its trainer gets.
        paths = [[*reversed([*family.ancestors(one)]), one] for one in self._trainers(family)]
        chosen = {next((one for one in path if one.catches(number)), path[-1]).pid for path in paths}
        send((chosen or {self._program} & family.keys()) - direct, number)

    def _pass_on(self, family: Family) -> None:
        trainers = self._trainers(family)
        if trainers:
            for trainer in (one for one in trainers if one.pid not in self._told):
                self._tell(trainer, family, is_rank=sum(one.parent == trainer.parent for one in trainers) > 1)
            late = time.monotonic() - self._ending_at > _STORE_S
            waiting = late and all(one.pid in family for one in self._ranks)
            parents = [family[one.parent] for one in self._ranks if one.parent in family]
            send({one.pid for one in parents if not one.is_shell}, signal.SIGCONT if waiting else signal.SIGSTOP)
            return
        # Later children of a live process, such as the commands of a trap, are its own business.
        due = {pid for pid, one in family.items() if not self._all_told or family.is_orphan(one)}
        due -= self._told | self._direct
        send(due, self._ending)
        self._ranks.clear()
        send(self._paused, signal.SIGCONT)
        self._told = self._told | due
        self._all_told = True
        self._paused = set()

    def _tell(self, trainer: ProcessInfo, family: Family, *, is_rank: bool) -> None:
        # A shell starts its background commands with the keyboard's signals ignored.
        deaf = self._ending in started_trainers(self._started)[trainer.pid]
        forwarded = trainer.parent in self._direct and trainer.parent in family  # as by torchrun
        if deaf or not (trainer.pid in self._direct or forwarded):
            above = family.ancestors(trainer)
            paused = {one.pid for one in above if one.is_shell or (is_rank and one.pid == trainer.parent)}
            send(paused, signal.SIGSTOP)
            send([trainer.pid], signal.SIGTERM if deaf else self._ending)
            self._paused |= paused
            self._ranks |= {trainer} if is_rank else set()
        self._told.add(trainer.pid)

    def _end_leftovers(self, family: Family) -> None:
        """Wait for trainers in the background without a limit, also while they load, but not for a daemon."""
        now = time.monotonic()
        if self._left_at is None or self._trainers(family):
            self._left_at = now
        waited_s = now - self._left_at
        names = ", ".join(f"{one.name} ({pid})" for pid, one in family.items())
        if not family or waited_s < _MENTION_S:
            return
        if self._warnings == 0:
            self._warnings = 1
            log.warning("the program has ended; waiting for the processes that it left: %s", names)
        if not self._ending and not self._started.exists():
            self._left_at = now
        elif waited_s > 2 * LINGER_S:
            send(family, signal.SIGKILL)
        elif waited_s > LINGER_S and self._warnings == 1:
            self._warnings = 2
            log.warning("ending the processes that the program left: %s", names)
            send(family, signal.SIGTERM)

    def _status(self, ending: int) -> int:
        """A wrapper's success does not hide a signal, or the failure of a trainer that it left behind."""
        trainers = started_trainers(self._started)
        status = self._statuses[self._program]
        if status or self._program in trainers:
            return status
        return next(filter(None, map(self._statuses.get, trainers)), -ending)


def _terminates(number: int) -> bool:
    return signal.Signals(number).name in _TERMINATING
