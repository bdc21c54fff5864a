"""What a watchdog does with signals and with an owner that goes, on a clock and processes of the test's own."""

from __future__ import annotations

import os
import signal
from types import SimpleNamespace

import pytest

from anabranch.queue.server import _watchdog

CHILD, WAKEUP, OWNER = 70, 5, 60


class Machine:
    """Each second something happens: signals that arrive, the end of the owner's pipe, another parent."""

    def __init__(self, monkeypatch, happens, ends_at):
        self.now, self.killed, self._happens, self._ends_at, self._parent = 0, [], happens, ends_at, OWNER
        self._gone = False
        stand_in = {"waitpid": self.waitpid, "kill": self.kill, "read": self.read, "getppid": lambda: self._parent}
        monkeypatch.setattr(_watchdog, "os", SimpleNamespace(WNOHANG=os.WNOHANG, **stand_in))
        monkeypatch.setattr(_watchdog, "select", SimpleNamespace(select=self.select))
        monkeypatch.setattr(_watchdog, "time", SimpleNamespace(monotonic=lambda: self.now))

    def waitpid(self, pid, how):
        assert (pid, how) == (CHILD, os.WNOHANG)
        return (CHILD, 9) if self.now >= self._ends_at else (0, 0)

    def select(self, sources, _, __, timeout_s):
        assert timeout_s == _watchdog.PARENT_CHECK_S
        assert sources == ([WAKEUP] if self._gone else [0, WAKEUP]), "a pipe that has ended would never let it sleep"
        self.now += 1
        what = self._happens.get(self.now)
        self._gone = self._gone or what in ("the pipe ends", "another parent")
        if what == "another parent":
            self._parent = 1
        ready = {"the pipe ends": [0], "the owner writes": [0]}.get(what, [WAKEUP] if isinstance(what, bytes) else [])
        return [source for source in ready if source in sources], [], []

    def read(self, source, most):
        what = self._happens[self.now]
        return what if source == WAKEUP else b"x" if what == "the owner writes" else b""

    def kill(self, pid, number):
        assert pid == CHILD
        self.killed.append((self.now, signal.Signals(number).name))


@pytest.mark.parametrize(
    ("happens", "ends_at", "killed"),
    [
        ({1: "the owner writes"}, 4, []),
        ({1: bytes([signal.SIGTERM, signal.SIGCHLD]), 3: bytes([signal.SIGINT])}, 4, [(1, "SIGTERM"), (3, "SIGINT")]),
        ({2: "the pipe ends"}, 4, [(2, "SIGTERM")]),
        ({2: "another parent"}, 4, [(2, "SIGTERM")]),
        (
            {2: "the pipe ends", 3: "the pipe ends"},
            7,
            [(2, "SIGTERM"), (5, "SIGKILL"), (6, "SIGKILL"), (7, "SIGKILL")],
        ),
    ],
    ids=["all is well", "signals are passed on", "its owner is gone", "a fork has the pipe", "it is deaf"],
)
def test_a_command_ends_with_its_owner(happens, ends_at, killed, monkeypatch):
    machine = Machine(monkeypatch, happens, ends_at)
    assert _watchdog._watch(CHILD, WAKEUP, "") == 9
    assert machine.killed == killed


@pytest.mark.parametrize("words", [[], ["--"], ["sleep", "1"]])
def test_without_a_command_it_says_how_it_is_used(words):
    with pytest.raises(SystemExit, match=r"usage: _watchdog\.py \[MARKER\] -- COMMAND"):
        _watchdog.main(words)
