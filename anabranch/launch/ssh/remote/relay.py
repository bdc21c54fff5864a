"""Gives a script one address for its host, however often the route behind that address changes.

A tunnel gets another port with each SSH connection, and a laptop gets another address in each network. The script
therefore connects to a port of its keeper, and the launcher calls `point` to say where that port leads now. The relay
passes bytes on unchanged, so TLS still reaches from the script to the host.
"""

from __future__ import annotations

import json
import os
import socket
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

CONNECT_S = 10.0

_SOCKET = "relay.sock"  # in the worker's own folder
_LOOPBACK = "127.0.0.1"
_PIECE_BYTES = 1 << 18


class HostRelay:
    """A TCP proxy that gives a script one fixed local port for its host, although the route may change."""

    def __init__(self, address: str) -> None:
        try:
            self.listener = socket.create_server((address, 0))
        except OSError:  # macOS has only one loopback address.
            self.listener = socket.create_server((_LOOPBACK, 0))
        self.target: tuple[str, int] | None = None
        self._connections: set[socket.socket] = set()
        _in_thread(self._accept)

    def lead_to(self, target: tuple[str, int] | None) -> None:
        """End the connections on the former route, on which a script might otherwise wait for minutes."""
        if target != self.target:
            self.target = target
            _shut_down(*self._connections.copy())

    def _accept(self) -> None:
        while True:
            with suppress(ConnectionError):
                _in_thread(self._serve, self.listener.accept()[0])

    def _serve(self, near: socket.socket) -> None:
        self._connections.add(near)
        target = self.target
        with near, suppress(OSError):
            if target is not None:
                self._connect(near, target)
        self._connections.discard(near)

    def _connect(self, near: socket.socket, target: tuple[str, int]) -> None:
        with socket.create_connection(target, CONNECT_S) as far:
            far.settimeout(None)
            self._connections.add(far)
            answers = _in_thread(_carry, far, near)
            _carry(near, far)
            answers.join()
            self._connections.discard(far)


def _carry(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(_PIECE_BYTES):
            target.sendall(data)
    _shut_down(source, target)


def _shut_down(*connections: socket.socket) -> None:
    for connection in connections:
        with suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)


def _in_thread(function: Callable[..., None], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


class Relays:
    """A worker's TCP proxies, one for each host, because a script must not meet another host at a known address."""

    def __init__(self) -> None:
        self._relays: dict[int, HostRelay] = {}
        Path(_SOCKET).unlink(missing_ok=True)
        self.requests = socket.socket(socket.AF_UNIX)
        self.requests.bind(_SOCKET)
        self.requests.listen()

    def answer(self) -> None:
        """Serve a call of `point`, once `requests` is readable."""
        with suppress(OSError, ValueError), self.requests.accept()[0] as caller, caller.makefile("rb") as lines:
            caller.settimeout(CONNECT_S)
            host_number, target, address = json.loads(lines.readline())
            if address and host_number not in self._relays:
                self._relays[host_number] = HostRelay(address)
            relay = self._relays.get(host_number)
            if relay is not None:
                relay.lead_to(tuple(target))
                caller.sendall(json.dumps(relay.listener.getsockname()).encode())

    def close_tunnels(self) -> None:
        """Call this when the launcher is away. Any user of the machine could then take a tunnel's port."""
        for relay in self._relays.values():
            if relay.target is not None and relay.target[0] == _LOOPBACK:
                relay.lead_to(None)


def point(place: str, host_number: int, target: tuple[str, int], address: str) -> list[object] | None:
    """Let a worker's relay for a host lead to `target`, and return where it listens, or None if there is no relay.

    A missing relay is opened at `address`, unless that is "".
    """
    os.chdir(place)  # A socket's path must be short.
    with suppress(ConnectionError, ValueError), socket.socket(socket.AF_UNIX) as keeper:
        keeper.connect(_SOCKET)
        keeper.sendall(json.dumps([host_number, target, address]).encode() + b"\n")
        with keeper.makefile("rb") as answer:
            return list(json.load(answer))
    return None


if __name__ == "__main__":
    sys.stdout.write(f"\n{json.dumps(point(**json.load(sys.stdin)))}\n")
