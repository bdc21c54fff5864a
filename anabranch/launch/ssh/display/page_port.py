"""Remembers the port of this machine that leads to the status page, so that an open tab works after `attach`."""

from __future__ import annotations

import socket
from contextlib import suppress
from pathlib import Path

_FILE = "page-port"  # in the launch's folder


def remember(launch_path: Path, port: int) -> None:
    with suppress(OSError):  # A full disk must not end the launch.
        (launch_path / _FILE).write_text(str(port), encoding="ascii")


def recall(launch_path: Path) -> int:
    """Return 0 if there is no such port, or if another program has taken it."""
    with suppress(OSError, ValueError, OverflowError), socket.socket() as probe:
        port = int((launch_path / _FILE).read_bytes())
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # The tab's closed connections linger.
        probe.bind(("127.0.0.1", port))
        return port
    return 0
