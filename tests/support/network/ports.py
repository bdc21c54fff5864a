"""Loopback ports for tests."""

from __future__ import annotations

import socket
import subprocess


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


def listens_or_ended(server: subprocess.Popen[bytes], port: int) -> bool:
    with socket.socket() as probe:
        return server.poll() is not None or probe.connect_ex(("127.0.0.1", port)) == 0
