"""Measures how fast other machines reach this one, by sending them filler that they echo.

The listener serves nothing else, and only to a client that begins with the request's token and its own name. It ends
with its input, or after `LIFE_S`.
"""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import sys
import threading
import time
from contextlib import suppress
from typing import Any

LAUNCHER = "-"  # the name of a client that only checks its forwarded port. No machine has it.
LIFE_S = 20
MAX_BYTES = 4_000_000  # for each client
MAX_S = 0.5

_CHUNK_BYTES = 1 << 16
_ANSWER_S = 2.0


def echo_rate(connection: socket.socket) -> float:
    """Return the bytes per second that come back, which the slower direction limits."""
    filler = os.urandom(_CHUNK_BYTES)
    sent = 0
    received = 0
    connection.setblocking(False)
    began = time.monotonic()
    while received < MAX_BYTES:
        left_s = began + MAX_S - time.monotonic()
        if left_s <= 0:
            break
        senders = [connection] if sent < MAX_BYTES else []
        readable, writable, _ = select.select([connection], senders, [], left_s)
        if writable:
            sent += connection.send(filler)
        if readable:
            data = connection.recv(1 << 20)
            if not data:
                break
            received += len(data)
    return received / (time.monotonic() - began)


def _serve(connection: socket.socket, token: str, turn: threading.Lock, seen: set[str]) -> None:
    with connection, suppress(OSError, ValueError):
        connection.settimeout(_ANSWER_S)
        given, name = connection.recv(256).decode().split()
        if given != token:
            return
        if name == LAUNCHER:
            connection.sendall(b"\n")
            return
        with turn:  # Two measurements at once would share this machine's link.
            if name not in seen:  # A machine tries all addresses at once.
                seen.add(name)
                _report(name=name, rate=echo_rate(connection))


def _report(**fields: Any) -> None:
    sys.stdout.write(f"\n{json.dumps(fields)}\n")
    sys.stdout.flush()


def main() -> None:
    """Report the port, and then the rate of each client."""
    signal.alarm(LIFE_S)
    token = json.loads(sys.stdin.readline())["token"]
    turn = threading.Lock()
    seen: set[str] = set()
    with socket.create_server(("0.0.0.0", 0)) as listener:  # as the host would listen
        _report(port=listener.getsockname()[1])
        sources: list[Any] = [0, listener]
        while 0 not in select.select(sources, [], [])[0]:
            arguments = (listener.accept()[0], token, turn, seen)
            threading.Thread(target=_serve, args=arguments, daemon=True).start()


if __name__ == "__main__":
    main()
