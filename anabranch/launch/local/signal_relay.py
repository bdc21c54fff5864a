"""Passes the launcher's signals to a program whose trainers may sit below shells and other wrappers.

- A trainer gets a terminating signal once, because a second one would end it before it has sent its work.
- All other processes get it when the trainers have ended. Until then, a trainer needs its loader processes and the
  wrappers that read its output, and no wrapper has a signal to forward.
- Shells above a trainer are paused meanwhile, so that they do not go on to their next command. So is a parent of
  several ranks, such as torchrun, which would end the others when the first one exits.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from anabranch.hook.trainers import started_trainers
from anabranch.launch.local.process_family import Family, ProcessInfo, send

# These are names, because Windows lacks some of the signals.
_TERMINATING_SIGNALS = ("SIGTERM", "SIGHUP", "SIGINT", "SIGQUIT")
RELAYED_SIGNALS = (*_TERMINATING_SIGNALS, "SIGUSR1", "SIGUSR2")

_STORE_WAIT_S = 10.0  # Ranks that all still run after this time may be waiting for torchrun's store.


def is_terminating(number: int) -> bool:
    return signal.Signals(number).name in _TERMINATING_SIGNALS


def live_trainers(started: Path, family: Family) -> list[ProcessInfo]:
    """Return the live trainers, without the ranks that another trainer has started and signals itself."""
    trainers = [family[pid] for pid in started_trainers(started) if pid in family]
    topmost = []
    for trainer in trainers:
        if not any(ancestor in trainers for ancestor in family.ancestors(trainer)):
            topmost.append(trainer)
    return topmost


class _Witness:
    """An idle process whose death shows that a signal was not sent to the launcher alone.

    A terminal and `timeout` signal the whole process group. Slurm and systemd also reach processes `outside` it.
    """

    def __init__(self, *, outside: bool) -> None:
        self._outside = outside
        self.process = self._start()

    def _start(self) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            [shutil.which("cat") or "/bin/cat"],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=self._outside,
            cwd="/",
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


@dataclass
class _Ending:
    """The state of forwarding one terminating signal to a program's processes. A further signal begins anew."""

    number: int
    began: float
    reached_directly: set[int]  # the processes to which its sender has sent it too
    relayed_to: set[int] = field(default_factory=set)
    has_reached_wrappers: bool = False  # The trainers have ended, and all other processes have got it.


class SignalRelay:
    """Forwards the launcher's signals to a program's trainers first, and then to its other processes.

    The supervisor calls `receive` for each signal, and `close` last. Once there is an `ending_signal`, it also calls
    `pass_on_ending` at every poll.
    """

    def __init__(self, program: int, started: Path) -> None:
        self._program = program
        self._started = started
        self._group_witness = _Witness(outside=False)
        self._outside_witness = _Witness(outside=True)
        self._ending: _Ending | None = None
        self._ranks: set[ProcessInfo] = set()  # signalled trainers that have a common parent
        self._paused: set[int] = set()

    @property
    def ending_signal(self) -> int:
        """The latest terminating signal, or 0."""
        return 0 if self._ending is None else self._ending.number

    def witness_pids(self) -> list[int]:
        """Return the relay's own processes, which do not belong to the program."""
        return [self._group_witness.process.pid, self._outside_witness.process.pid]

    def close(self) -> None:
        self._outside_witness.close()
        self._group_witness.close()

    def receive(self, number: int, list_family: Callable[[], Family]) -> None:
        """Begin the delivery of a terminating signal, or pass any other on at once."""
        has_reached_group = self._group_witness.was_signalled()
        has_reached_all = self._outside_witness.was_signalled()
        family = list_family()  # This comes second, because a witness that has died is replaced.
        reached = set()
        for pid, process in family.items():
            if has_reached_all or (has_reached_group and process.group == os.getpgrp()):
                reached.add(pid)
        if is_terminating(number):
            self._ending = _Ending(number, time.monotonic(), reached)
            return
        receivers = {_receiver_for(trainer, family, number) for trainer in live_trainers(self._started, family)}
        if not receivers and self._program in family:
            receivers.add(self._program)
        send(receivers - reached, number)

    def pass_on_ending(self, family: Family) -> None:
        """Send the terminating signal to the processes whose turn has come."""
        assert self._ending is not None
        trainers = live_trainers(self._started, family)
        if trainers:
            self._signal_trainers(self._ending, trainers, family)
        else:
            self._signal_wrappers(self._ending, family)

    def _signal_trainers(self, ending: _Ending, trainers: list[ProcessInfo], family: Family) -> None:
        for trainer in trainers:
            if trainer.pid not in ending.relayed_to:
                siblings = [other for other in trainers if other.parent == trainer.parent]
                self._signal_trainer(ending, trainer, family, is_rank=len(siblings) > 1)
        is_late = time.monotonic() - ending.began > _STORE_WAIT_S
        need_their_parent = is_late and all(rank.pid in family for rank in self._ranks)
        parents = [family[rank.parent] for rank in self._ranks if rank.parent in family]
        rank_launchers = {parent.pid for parent in parents if not parent.is_shell}
        send(rank_launchers, signal.SIGCONT if need_their_parent else signal.SIGSTOP)

    def _signal_trainer(self, ending: _Ending, trainer: ProcessInfo, family: Family, *, is_rank: bool) -> None:
        """Signal a trainer that has not got the signal, and pause the shells and any torchrun above it."""
        # A shell starts its background commands with the keyboard's signals ignored.
        ignores_it = ending.number in started_trainers(self._started)[trainer.pid]
        is_forwarded = trainer.parent in ending.reached_directly and trainer.parent in family  # as by torchrun
        has_got_it = trainer.pid in ending.reached_directly or is_forwarded
        if ignores_it or not has_got_it:
            paused = set()
            for ancestor in family.ancestors(trainer):
                if ancestor.is_shell or (is_rank and ancestor.pid == trainer.parent):
                    paused.add(ancestor.pid)
            send(paused, signal.SIGSTOP)
            send([trainer.pid], signal.SIGTERM if ignores_it else ending.number)
            self._paused |= paused
            if is_rank:
                self._ranks.add(trainer)
        ending.relayed_to.add(trainer.pid)

    def _signal_wrappers(self, ending: _Ending, family: Family) -> None:
        due = set(family)
        if ending.has_reached_wrappers:
            # Later children of a live process, such as the commands of a trap, are its own business.
            due = {pid for pid, process in family.items() if family.is_orphan(process)}
        due -= ending.relayed_to | ending.reached_directly
        send(due, ending.number)
        send(self._paused, signal.SIGCONT)
        ending.relayed_to |= due
        ending.has_reached_wrappers = True
        self._ranks.clear()
        self._paused.clear()


def _receiver_for(trainer: ProcessInfo, family: Family, number: int) -> int:
    """The topmost wrapper with a handler, such as one that requeues the job, decides what its trainer gets."""
    for ancestor in reversed(list(family.ancestors(trainer))):
        if ancestor.catches(number):
            return ancestor.pid
    return trainer.pid
