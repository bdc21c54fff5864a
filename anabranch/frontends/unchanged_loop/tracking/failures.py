"""Finds out at the exit of Python whether the script has failed, since the exit status is not known there."""

from __future__ import annotations

import sys
import threading
from contextlib import ExitStack
from functools import wraps
from typing import Any, NoReturn

import torch

from anabranch.errors import AnabranchError
from anabranch.workers.common.patching import replace


class ScriptFailures:
    """Finds out at Python's exit whether the script has failed.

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
