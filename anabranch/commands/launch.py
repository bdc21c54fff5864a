"""`anabranch launch`: runs a training program as a worker, with its own signals and exit status."""

from __future__ import annotations

import ctypes
import os
import shlex
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from anabranch.errors import UsageError
from anabranch.workers.launch.options import LaunchOptions

_PASSED = ("SIGTERM", "SIGHUP", "SIGINT", "SIGQUIT", "SIGUSR1", "SIGUSR2")
_FROM_KEYS = ("SIGINT", "SIGQUIT")  # A terminal sends these to the program too.
_PR_SET_PDEATHSIG = 1


def launch(url: str, command: Sequence[str], **options: Any) -> int:
    """Return the program's exit status, which is negative if a signal ended it."""
    with tempfile.TemporaryDirectory(prefix="anabranch-launch-") as folder:
        started = Path(folder) / "started"
        environment = LaunchOptions(str(started), **options).environment(url)
        try:
            program = subprocess.Popen(command, env=environment, close_fds=False, preexec_fn=_ending_with_us())
        except OSError as error:
            raise UsageError(f"cannot start {command[0]!r}: {error.strerror}") from None
        _pass_signals(program)
        if (status := program.wait()) == 0 and not started.exists():
            raise UsageError(
                f"`{shlex.quote(command[0])}` ended without training in the run: it started no Hugging Face or "
                "Lightning Trainer. A custom loop needs `anabranch.join` and `anabranch.Job` (docs/launch.md), and "
                "Python must not ignore PYTHONPATH (-E, -I, -S)"
            )
    return status


def _ending_with_us() -> Callable[[], object] | None:
    """On Linux, kill the program if this process is killed. Its trainer would otherwise go on unseen."""
    if not sys.platform.startswith("linux"):
        return None  # type: ignore[unreachable,unused-ignore]
    prctl = ctypes.CDLL(None).prctl
    return lambda: prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL))


def _pass_signals(program: subprocess.Popen[bytes]) -> None:
    def pass_on(number: int, _frame: object) -> None:
        if signal.Signals(number).name not in _FROM_KEYS or not _is_in_the_foreground():
            program.send_signal(number)

    for name in _PASSED:
        # Under nohup, the program has inherited that the signal is ignored.
        if hasattr(signal, name) and signal.getsignal(getattr(signal, name)) != signal.SIG_IGN:
            signal.signal(getattr(signal, name), pass_on)


def _is_in_the_foreground() -> bool:
    if not hasattr(os, "tcgetpgrp"):  # On Windows, every process of a console gets Ctrl-C.
        return True
    try:
        with open("/dev/tty", "rb", buffering=0) as terminal:
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False


def exit_like(status: int) -> None:
    """End this process as the program ended."""
    if status < 0:
        if -status != signal.SIGKILL:
            signal.signal(-status, signal.SIG_DFL)
        os.kill(os.getpid(), -status)
    sys.exit(status if status >= 0 else 128 - status)
