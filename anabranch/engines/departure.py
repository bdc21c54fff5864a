"""Ends a script that leaves an unfinished job, so that the code after its training never runs on a partial model."""

from __future__ import annotations

import signal
import sys
import threading
from contextlib import suppress
from typing import NoReturn

UNFINISHED = 75  # EX_TEMPFAIL: the same command may succeed later
LEAVES_AS_ASKED = "this worker leaves the job as asked, so its script ends here"


def end_script(signal_number: int | None, exit_with: type[SystemExit] = SystemExit) -> NoReturn:
    """Die by the signal `signal_number` as the script would alone, or else exit with a status that is not 0."""
    if (
        signal_number
        and signal.getsignal(signal_number) == signal.SIG_DFL
        and threading.current_thread() is threading.main_thread()
    ):
        for stream in (sys.stdout, sys.stderr):
            with suppress(AttributeError, OSError, ValueError):
                stream.flush()
        signal.raise_signal(signal_number)
    if signal_number:
        raise exit_with(128 + signal_number)
    raise exit_with(UNFINISHED)
