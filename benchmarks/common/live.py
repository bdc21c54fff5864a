"""Starts real runs and workers for benchmarks. Every process ends with its parent."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from anabranch.queue.server.embedded import watchdog_command

PATIENCE_S = 120.0


def start(
    arguments: Sequence[str], log: Path | None = None, python: str | Path = sys.executable, prefix: Sequence[str] = ()
) -> subprocess.Popen[bytes]:
    """`python -m` these; it ends with this process."""
    return start_command([*prefix, str(python), "-m", *arguments], log)


def start_command(command: Sequence[str], log: Path | None = None) -> subprocess.Popen[bytes]:
    """Start a command that ends with this process."""
    with (log or Path("/dev/null")).open("wb") as file:
        return subprocess.Popen(
            watchdog_command(list(command)),
            stdin=subprocess.PIPE,
            stdout=file,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )


def end(processes: Sequence[subprocess.Popen[bytes]]) -> None:
    for process in processes:
        process.terminate()
    for process in processes:
        process.wait(PATIENCE_S)
        if process.stdin is not None:
            process.stdin.close()
        with suppress(ProcessLookupError):  # processes of theirs, which would take time from what is measured next
            os.killpg(process.pid, signal.SIGKILL)


def until(
    done: Callable[[], Any], what: str, timeout_s: float = PATIENCE_S, by: Sequence[subprocess.Popen[bytes]] = ()
) -> Any:
    """What `done` returns once that is true. RuntimeError if one of those that are at it ends before."""
    deadline = time.monotonic() + timeout_s
    while not (found := done()):
        ended = [process.args for process in by if process.poll() is not None]
        if ended and not done():
            raise RuntimeError(f"{ended[0]!r} ended before {what}")
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {timeout_s:.0f} s in vain until {what}")
        time.sleep(0.05)
    return found


@dataclass(frozen=True)
class Live:
    """A run that somebody can join."""

    url: str
    directory: Path
    pid: int  # of the synchronizer

    def event_log(self, kind: str) -> list[dict[str, Any]]:
        """Events of that kind so far."""
        path = self.directory / "run" / "tape.jsonl"
        lines = path.read_text().splitlines() if path.exists() else []
        events = [json.loads(line) for line in lines if line.endswith("}")]
        return [event for event in events if event["kind"] == kind]


@contextmanager
def run_with(settings: Mapping[str, object], *flags: str, prefix: Sequence[str] = ()) -> Iterator[Live]:
    """`anabranch up` with these settings, in a folder of its own."""
    with tempfile.TemporaryDirectory() as folder:
        directory = Path(folder)
        chosen = [part for key, value in settings.items() for part in ("--set", f"{key}={value}")]
        log = directory / "log"
        process = start(["anabranch", "up", "--dir", str(directory / "run"), *chosen, *flags], log, prefix=prefix)
        try:
            until(lambda: process.poll() is not None or "join with" in log.read_text(), "the run can be joined")
            if process.poll() is not None:
                raise RuntimeError(log.read_text())
            pid = int(log.read_text().split(maxsplit=1)[0])  # the watchdog's first line
            yield Live((directory / "run" / "url").read_text().strip(), directory, pid)
        finally:
            end([process])
