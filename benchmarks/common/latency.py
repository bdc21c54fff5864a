"""Adds latency to the links of `hosts.py`, for kernels without netem.

A process in the hub holds back each packet once, so any two hosts have the same round trip. It passes TCP's large
segments on undivided. `wirefilter` would handle every 1,500 bytes, on the cores that the measured processes need.
"""

from __future__ import annotations

import fcntl
import os
import select
import socket
import struct
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from benchmarks.common import live
from benchmarks.common.hosts import Host

# From linux/if_tun.h.
_TUNSETIFF = 0x400454CA
_TUNSETOFFLOAD = 0x400454D0
_TAP_WITH_VIRTIO_HEADER = 0x0002 | 0x1000 | 0x4000
_CHECKSUMS_AND_SEGMENTS = 0x01 | 0x02

_SOURCE = slice(36, 40)  # the IPv4 source address, behind the headers of virtio and Ethernet
_LARGEST_BYTES = 1 << 17


@contextmanager
def delayed(hosts: Sequence[Host], round_trip_s: float) -> Iterator[None]:
    """Give the hosts of `linked_hosts` this round trip during the block."""
    hub = hosts[0]
    with tempfile.TemporaryDirectory() as folder:
        log = Path(folder) / "log"
        arguments = [__name__, hub.address, str(len(hosts) - 1), str(round_trip_s / 2)]
        process = live.start(arguments, log, prefix=hub.prefix)
        try:
            live.until(lambda: "ready" in log.read_text(), "the links have latency", by=[process])
            yield
        finally:
            live.end([process])


def _ip(command: str) -> None:
    subprocess.run(["ip", *command.split()], check=True)


def _tap(name: str, bridge: str) -> int:
    tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _TAP_WITH_VIRTIO_HEADER))
    fcntl.ioctl(tap, _TUNSETOFFLOAD, _CHECKSUMS_AND_SEGMENTS)
    _ip(f"link set dev {name} master {bridge} up")
    return tap


def _cut(number: int) -> tuple[int, int]:
    """Take a port off the hub's bridge. Return the taps that lead to its host, and to the bridge."""
    _ip(f"link add name far{number} up type bridge")
    _ip(f"link set dev port{number} master far{number}")
    return _tap(f"outer{number}", f"far{number}"), _tap(f"inner{number}", "wire")


def _waiting_packets(tap: int) -> Iterator[bytes]:
    with suppress(BlockingIOError):
        while True:
            yield os.read(tap, _LARGEST_BYTES)


def relay(hub: bytes, ports: int, delay_s: float) -> None:
    inward = dict(_cut(number) for number in range(1, ports + 1))
    targets = inward | {inner: outer for outer, inner in inward.items()}
    held: deque[tuple[float, int, bytes]] = deque()
    os.write(sys.stdout.fileno(), b"ready\n")
    while True:
        patience_s = None
        if held:
            patience_s = max(0.0, held[0][0] - time.monotonic())
        for tap in select.select(list(targets), [], [], patience_s)[0]:
            for packet in _waiting_packets(tap):
                if tap in inward or packet[_SOURCE] == hub:
                    held.append((time.monotonic() + delay_s, targets[tap], packet))
                else:  # It was held back on its way to the bridge.
                    os.write(targets[tap], packet)
        while held and held[0][0] <= time.monotonic():
            _, target, packet = held.popleft()
            os.write(target, packet)


if __name__ == "__main__":
    relay(socket.inet_aton(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]))
