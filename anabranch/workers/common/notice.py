"""Graceful shutdown of a custom training loop on SIGTERM (`systemctl stop`, preemption) and SIGHUP.

By default these signals would kill the process in the middle of a step and lose its unsent work.
"""

from __future__ import annotations

import logging
import os
import signal
import threading
from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager
from types import FrameType

from anabranch._util.system.signals import existing, is_for_a_fork

log = logging.getLogger("anabranch.worker")


class ShutdownNotice:
    """A shutdown request. The first signal sets `reason`, and the second terminates the process."""

    def __init__(self, on_notice: Callable[[], object]) -> None:
        """`on_notice` is called in a thread of its own."""
        self.reason: str | None = None
        self.received: int | None = None  # the first that came, even if the script handles it itself
        self._on_notice = on_notice
        self._owner = 0  # pid of the process that installed the handlers

    @contextmanager
    def heeded(self) -> Iterator[None]:
        """Handle SIGTERM and SIGHUP in this block, unless they have handlers or this is not the main thread."""
        self._owner = os.getpid()
        ours = [number for number in self._signals() if signal.getsignal(number) == signal.SIG_DFL]
        for number in ours:
            signal.signal(number, self._take)
        try:
            yield
        finally:
            if ours:
                self.let_go()

    @contextmanager
    def watching(self, *, leave_on: Container[int] = ()) -> Iterator[None]:
        """Note the signals for which the script has its own handlers. Those in `leave_on` also give notice."""
        names = ("SIGTERM", "SIGHUP", "SIGINT", "SIGUSR1", "SIGUSR2") if self._signals() else ()
        handlers = {int(number): signal.getsignal(number) for number in existing(names)}
        theirs = {
            n: h for n, h in handlers.items() if callable(h) and h not in (self._take, signal.default_int_handler)
        }

        def note(number: int, frame: FrameType | None) -> None:
            self.received = self.received or number
            if number in leave_on:
                self.give(signal.Signals(number).name)
            theirs[number](number, frame)

        for number in theirs:
            signal.signal(number, note)
        try:
            yield
        finally:
            for number, handler in theirs.items():
                if signal.getsignal(number) is note:
                    signal.signal(number, handler)

    @property
    def signal_name(self) -> str | None:
        if self.received is None:
            return None
        return signal.Signals(self.received).name

    def give(self, reason: str) -> None:
        """Ask the training loop to stop after the current step. `reason` becomes the session's `stopped`."""
        if self.reason is None:
            self.reason = reason
            # Use a thread, because a signal handler must not take a lock that the main thread may hold.
            threading.Thread(target=self._notify, name="anabranch notice", daemon=True).start()

    def _take(self, number: int, _frame: FrameType | None) -> None:
        if is_for_a_fork(number, self._owner):
            return
        self.let_go()
        self.received = number
        self.give(signal.Signals(number).name)

    def _notify(self) -> None:
        log.info("%s: stopping after this step; a second signal stops immediately", self.reason)
        self._on_notice()

    def let_go(self) -> None:
        """Restore the default handlers. Does nothing outside the main thread, which alone can change them."""
        if threading.current_thread() is not threading.main_thread():
            return
        for number in self._signals():
            if signal.getsignal(number) == self._take:
                signal.signal(number, signal.SIG_DFL)

    def _signals(self) -> list[signal.Signals]:
        if threading.current_thread() is not threading.main_thread():
            return []
        return existing(("SIGTERM", "SIGHUP"))
