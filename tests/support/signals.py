"""Checks how a process reacts to signals."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable


def left_by(number: signal.Signals, heard: Callable[[], bool]) -> int:
    """What a fork of this process leaves that is sent the signal: minus its number if it ended it, 1 if it was
    `heard`."""
    if not (child := os.fork()):
        signal.raise_signal(number)
        os._exit(heard())
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
