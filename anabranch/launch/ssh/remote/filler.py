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
SHORTEST_S = 0.5  # of one measurement
LONGEST_S = 2.0
PATIENCE_S = 6.0  # Later clients get the shortest measurement, so that a large fleet is not kept waiting.

_ROUND_TRIPS = 12  # TCP's slow start doubles the rate in each, and needs about nine to carry `MAX_BYTES`.
_CHUNK_BYTES = 1 << 16
_ANSWER_S = 2.0


class Echoes:
    """Measures a link's bandwidth from test data that is echoed back. Times count from the first byte sent."""

    def __init__(self, longest_s: float) -> None:
        self.received = 0
        self.end_s = longest_s  # of the measurement
        self._arrivals: list[tuple[float, int]] = []

    def add(self, seconds: float, count: int) -> None:
        """Record that `count` bytes have come back, so many `seconds` into the measurement."""
        if not self._arrivals:  # The first echo takes one round trip.
            self.end_s = min(self.end_s, max(SHORTEST_S, _ROUND_TRIPS * seconds))
        self._arrivals.append((seconds, count))
        self.received += count

    def rate(self, seconds: float) -> float:
        """Return the bytes per second, and leave out the first half of the time if slow start has wasted it."""
        late = sum(count for arrival_s, count in self._arrivals if arrival_s > seconds / 2)
        return max(self.received, 2 * late) / seconds


def echo_rate(connection: socket.socket, longest_s: float) -> float:
    """Return the bytes per second that come back, which the slower direction limits."""
    filler = os.urandom(_CHUNK_BYTES)
    sent = 0
    echoes = Echoes(longest_s)
    connection.setblocking(False)
    began = time.monotonic()
    while echoes.received < MAX_BYTES:
        left_s = began + echoes.end_s - time.monotonic()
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
            echoes.add(time.monotonic() - began, len(data))
    return echoes.rate(time.monotonic() - began)


def _serve(connection: socket.socket, token: str, turn: threading.Lock, seen: set[str], hurry_at: float) -> None:
    """Measure the link to the machine that has connected, if it has the token, and report its rate."""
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
                longest_s = LONGEST_S if time.monotonic() < hurry_at else SHORTEST_S
                _report(measuring=name)
                _report(name=name, rate=echo_rate(connection, longest_s))


def _report(**fields: Any) -> None:
    sys.stdout.write(f"\n{json.dumps(fields)}\n")
    sys.stdout.flush()


def main() -> None:
    """Report the port, and then each client's arrival and rate."""
    signal.alarm(LIFE_S)
    token = json.loads(sys.stdin.readline())["token"]
    turn = threading.Lock()
    seen: set[str] = set()
    hurry_at = time.monotonic() + PATIENCE_S
    with socket.create_server(("0.0.0.0", 0)) as listener:  # as the host would listen
        _report(port=listener.getsockname()[1])
        sources: list[Any] = [0, listener]
        while 0 not in select.select(sources, [], [])[0]:
            arguments = (listener.accept()[0], token, turn, seen, hurry_at)
            threading.Thread(target=_serve, args=arguments, daemon=True).start()


if __name__ == "__main__":
    main()
