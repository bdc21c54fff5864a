"""How a script and the benchmark talk: through files in a folder that lies outside the project.

Each machine's script appends its events to `MACHINE.jsonl`. It reads its GPU's speed from `MACHINE.speed`, so that
all workers have the same command. After its `ready` event, it waits for the file `go`.
"""

from __future__ import annotations

import json
import os
import socket
import time
from pathlib import Path
from typing import Any

GO = "go"
_POLL_INTERVAL_S = 0.02

Event = dict[str, Any]


def machine_name() -> str:
    """The ranks of DDP share a host name."""
    return os.environ.get("MACHINE_NAME") or socket.gethostname()


def report(folder: Path, kind: str, **fields: object) -> None:
    """Append an event. Anabranch would take a file from Python's `open` for a result, and restore or rename it."""
    line = json.dumps({"kind": kind, "at": time.monotonic(), **fields}) + "\n"
    descriptor = os.open(folder / f"{machine_name()}.jsonl", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    try:
        os.write(descriptor, line.encode())
    finally:
        os.close(descriptor)


def speed(folder: Path) -> float:
    return float((folder / f"{machine_name()}.speed").read_text())


def begin_together(folder: Path) -> None:
    """Separate machines would load at the same time, whereas these share their cores."""
    report(folder, "ready", pid=os.getpid())
    while not (folder / GO).exists():
        time.sleep(_POLL_INTERVAL_S)
    report(folder, "began")


class Reader:
    """Follows one machine's events."""

    def __init__(self, folder: Path, machine: str) -> None:
        self._path = folder / f"{machine}.jsonl"
        self._events: list[Event] = []
        self._read_bytes = 0

    def events(self, kind: str) -> list[Event]:
        if self._path.exists() and self._path.stat().st_size > self._read_bytes:
            with self._path.open("rb") as file:
                file.seek(self._read_bytes)
                *lines, _unfinished = file.read().split(b"\n")
            self._read_bytes += sum(len(line) + 1 for line in lines)
            self._events += map(json.loads, lines)
        return [event for event in self._events if event["kind"] == kind]
