"""Loopback ports for servers that start later, or that restart on the same port.

A port that the kernel picks is free only at that moment: once it is released, any process can get it. These ports
lie below the range from which the kernel picks, and each process takes them from a block of its own.
"""

from __future__ import annotations

import atexit
import functools
import itertools
import socket
from collections.abc import Iterator

BLOCK = 200  # ports of one process
PORTS = range(20_000, 29_000)  # Linux picks from 32,768 upwards, and torchrun uses 29,400 and 29,500.
_LOOPBACK = "127.0.0.1"


def reserved_port() -> int:
    """Return a free TCP port that neither the kernel nor this function in another process will hand out.

    This process gets the same port again only after it has gone through its whole block.
    """
    for port in itertools.islice(_own_ports(), BLOCK):
        if _is_free(port):
            return port
    raise OSError(f"all {BLOCK} ports of this process are in use")


@functools.cache
def _own_ports() -> Iterator[int]:
    """Claim a block of ports, and return an endless cycle through it."""
    for first in PORTS[::BLOCK]:
        # A UDP socket serves as the block's lock, because the kernel releases it however the process ends.
        lock = socket.socket(type=socket.SOCK_DGRAM)
        try:
            lock.bind((_LOOPBACK, first))
        except OSError:
            lock.close()
            continue
        atexit.register(lock.close)
        return itertools.cycle(range(first, first + BLOCK))
    raise OSError(f"other processes have claimed all ports from {PORTS[0]} to {PORTS[-1]}")


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        # Without this option, the closed connections of earlier runs would block their ports for a minute.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((_LOOPBACK, port))
        except OSError:
            return False
    return True
