"""Notes the signals that a script gets. One that exits after a signal must not end the job for the others."""

from __future__ import annotations

import signal
import threading
from contextlib import ExitStack
from types import FrameType

from anabranch.frontends.unchanged_loop.patches.eager import is_in_backward
from anabranch.workers.common.notice import ShutdownNotice


class Interruptions:
    """Records the signals that a script gets, until `stack` closes. The script's own handlers still run."""

    def __init__(self, notice: ShutdownNotice, stack: ExitStack) -> None:
        self._notice = notice
        self._stack: ExitStack | None = stack  # until it watches
        self.watch()

    def watch(self) -> None:
        """Autograd's thread cannot set a handler, so call this again after a backward pass that has begun the job."""
        stack = self._stack
        if stack is None or is_in_backward():
            return
        self._stack = None
        stack.enter_context(self._notice.watching())
        is_main = threading.current_thread() is threading.main_thread()
        if is_main and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            signal.signal(signal.SIGINT, self._interrupt)  # A script may catch `KeyboardInterrupt`, and exit with 0.
            stack.callback(self._restore_interrupt)

    def _interrupt(self, number: int, frame: FrameType | None) -> None:
        self._notice.received = self._notice.received or number
        signal.default_int_handler(number, frame)

    def _restore_interrupt(self) -> None:
        is_main = threading.current_thread() is threading.main_thread()
        if is_main and signal.getsignal(signal.SIGINT) == self._interrupt:
            signal.signal(signal.SIGINT, signal.default_int_handler)

    @property
    def signal_name(self) -> str | None:
        return self._notice.signal_name
