"""Tells whether a server that a test has started listens on its port."""

from __future__ import annotations

import socket
import subprocess


def listens_or_ended(server: subprocess.Popen[bytes], port: int) -> bool:
    with socket.socket() as probe:
        return server.poll() is not None or probe.connect_ex(("127.0.0.1", port)) == 0
