"""`anabranch launch`: runs a training program as a worker, with its own signals and exit status."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from anabranch.commands.supervision import supervise
from anabranch.errors import UsageError
from anabranch.workers.launch.options import LaunchOptions


def launch(url: str, command: Sequence[str], **options: Any) -> int:
    """Return the program's exit status, which is negative if a signal ended it."""
    with tempfile.TemporaryDirectory(prefix="anabranch-launch-") as folder:
        started = Path(folder) / "started"
        environment = LaunchOptions(str(started), **options).environment(url)

        def start(**more: Any) -> subprocess.Popen[bytes]:
            try:
                return subprocess.Popen(command, env=environment, **more)
            except OSError as error:
                raise UsageError(f"cannot start {command[0]!r}: {error.strerror}") from None

        if (status := supervise(start, started)) == 0 and not started.exists():
            raise UsageError(
                f"`{shlex.quote(command[0])}` ended without training in the run: it started no Hugging Face or "
                "Lightning Trainer. A custom loop needs `anabranch.join` and `anabranch.Job` (docs/launch.md), and "
                "Python must not ignore PYTHONPATH (-E, -I, -S)"
            )
    return status


def exit_like(status: int) -> None:
    """End this process as the program ended."""
    if status < 0:
        if -status != signal.SIGKILL:
            signal.signal(-status, signal.SIG_DFL)
        os.kill(os.getpid(), -status)
    sys.exit(status if status >= 0 else 128 - status)
