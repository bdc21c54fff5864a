"""Child processes that exit with their parent, even if it is killed."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from anabranch.queue.server.embedded import watchdog_command


@dataclass
class Child:
    """A process under a watchdog, which stops it when the parent's end of the stdin pipe closes."""

    name: str
    process: subprocess.Popen[bytes]
    log: Path

    @property
    def pid(self) -> int | None:
        """Pid of the process itself, not of its watchdog; None until the watchdog has started it."""
        line, _, rest = self.log.read_bytes()[:20].partition(b"\n")
        if rest or line.isdigit():
            return int(line)
        return None

    def wait(self, timeout_s: float) -> bool:
        try:
            self.process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            return False
        return True


def start(name: str, arguments: Sequence[str], log: Path, environment: Mapping[str, str]) -> Child:
    """Start `python -m` with these arguments, and `environment` in addition to this process's."""
    with log.open("wb") as file:
        process = subprocess.Popen(
            watchdog_command([sys.executable, "-m", *arguments]),
            stdin=subprocess.PIPE,
            stdout=file,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            env={**os.environ, "OMP_NUM_THREADS": "1", **environment},
        )
    return Child(name, process, log)


def end(children: Sequence[Child]) -> None:
    """Stop all children with SIGTERM, then SIGKILL."""
    for child in children:
        child.process.terminate()  # nothing happens where it has ended
    for child in children:
        if not child.wait(5.0):
            child.process.kill()
            child.process.wait()
        if child.process.stdin is not None:
            with suppress(OSError):
                child.process.stdin.close()
