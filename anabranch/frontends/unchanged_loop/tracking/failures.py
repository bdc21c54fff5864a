"""Tells whether an exiting script has failed or was interrupted, in which case the job goes on for the others."""

from __future__ import annotations

import signal
import sys
import threading
from contextlib import ExitStack
from functools import wraps
from types import FrameType
from typing import Any, NoReturn

import torch

from anabranch.errors import AnabranchError
from anabranch.frontends.unchanged_loop.patches.eager import is_in_backward
from anabranch.workers.common.notice import ShutdownNotice
from anabranch.workers.common.patching import replace


class ScriptFailures:
    """Finds out at Python's exit whether the script has failed, since the exit status is not known there.

    Construct it early, because `sys.exit(main())` looks the function up before `main` runs.
    """

    def __init__(self, stack: ExitStack) -> None:
        self._exits_with_error = False
        self._failed_threads: list[threading.Thread | None] = []
        usual_exit = sys.exit
        usual_hook = threading.excepthook

        @wraps(usual_exit)
        def noting_exit(status: Any = None, /) -> NoReturn:
            self._exits_with_error = status not in (None, 0)
            usual_exit(status)

        def noting_hook(arguments: threading.ExceptHookArgs) -> None:
            self._failed_threads.append(arguments.thread)
            usual_hook(arguments)

        replace(stack, sys, "exit", noting_exit)
        replace(stack, threading, "excepthook", noting_hook)

    def note_step(self) -> None:
        """A script that still trains has caught any earlier `SystemExit`."""
        self._exits_with_error = False

    @property
    def may_be_misled(self) -> bool:
        """Whether a wrong value, and not the machine, may have caused the exception that ends the script."""
        error = getattr(sys, "last_value", None)
        of_the_machine = (MemoryError, OSError, torch.cuda.OutOfMemoryError, AnabranchError)
        return isinstance(error, Exception) and not isinstance(error, of_the_machine)

    def reason(self, training_thread: threading.Thread) -> str:
        """Say why the script is exiting, or return "" if it has come to its end."""
        error = getattr(sys, "last_value", None)  # Python sets it for an exception that nothing has caught.
        if error is not None:
            return type(error).__name__
        if self._exits_with_error or training_thread in self._failed_threads:
            return "the script has failed"
        return ""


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
