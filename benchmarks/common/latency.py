"""Adds latency to the links of `hosts.py`, for kernels without netem.

A process in the hub acts as the switch, and holds back each packet, so any two hosts have the same round trip. It
passes TCP's large segments on undivided. `wirefilter` would handle every 1,500 bytes, on the cores that the measured
processes need.
"""

from __future__ import annotations

import fcntl
import os
import select
import struct
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from benchmarks.common import live
from benchmarks.common.hosts import Host

# From linux/if_tun.h.
_TUNSETIFF = 0x400454CA
_TUNSETOFFLOAD = 0x400454D0
_TAP_WITH_VIRTIO_HEADER = 0x0002 | 0x1000 | 0x4000
_CHECKSUMS_AND_SEGMENTS = 0x01 | 0x02

# The Ethernet addresses, behind the header of virtio.
_DESTINATION = slice(10, 16)
_SOURCE = slice(16, 22)
_LARGEST_BYTES = 1 << 17
_SECONDS = struct.Struct("d")


@contextmanager
def delayed(hosts: Sequence[Host], round_trip_s: float) -> Iterator[Callable[[float], None]]:
    """Give the hosts of `linked_hosts` this round trip during the block. The yielded function sets another."""
    hub = hosts[0]
    with tempfile.TemporaryDirectory() as folder:
        log = Path(folder) / "log"
        requests = Path(folder) / "round-trips"
        os.mkfifo(requests)
        arguments = [__name__, str(len(hosts) - 1), str(round_trip_s / 2), str(requests)]
        process = live.start(arguments, log, prefix=hub.prefix)

        def set_round_trip(seconds: float) -> None:
            descriptor = os.open(requests, os.O_WRONLY | os.O_NONBLOCK)  # This fails if the switch has ended.
            try:
                os.write(descriptor, _SECONDS.pack(seconds))
            finally:
                os.close(descriptor)

        try:
            live.until(lambda: "ready" in log.read_text(), "the links have latency", by=[process])
            yield set_round_trip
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


def _cut(number: int) -> int:
    """Take a port off the hub's bridge, and return a tap that leads to its host."""
    _ip(f"link add name far{number} up type bridge")
    _ip(f"link set dev port{number} master far{number}")
    return _tap(f"tap{number}", f"far{number}")


def relay(ports: int, delay_s: float, requests_path: str) -> None:
    requests = os.open(requests_path, os.O_RDWR)  # With a writer of its own, the pipe never reports its end.
    taps = [_tap("tap0", "wire"), *map(_cut, range(1, ports + 1))]
    tap_by_address: dict[bytes, int] = {}
    held: deque[tuple[float, int, bytes]] = deque()
    os.write(sys.stdout.fileno(), b"ready\n")
    while True:
        patience_s = None
        if held:
            patience_s = max(0.0, held[0][0] - time.monotonic())
        readable = select.select([requests, *taps], [], [], patience_s)[0]
        if requests in readable:
            readable.remove(requests)
            [round_trip_s] = _SECONDS.unpack(os.read(requests, _SECONDS.size))
            delay_s = round_trip_s / 2
        for tap in readable:
            due_at = time.monotonic() + delay_s
            for packet in _waiting_packets(tap):
                tap_by_address[packet[_SOURCE]] = tap
                known = tap_by_address.get(packet[_DESTINATION])
                targets = taps if known is None else [known]
                held.extend((due_at, target, packet) for target in targets if target != tap)
        while held and held[0][0] <= time.monotonic():
            _, target, packet = held.popleft()
            os.write(target, packet)


def _waiting_packets(tap: int) -> Iterator[bytes]:
    with suppress(BlockingIOError):
        while True:
            yield os.read(tap, _LARGEST_BYTES)


if __name__ == "__main__":
    relay(int(sys.argv[1]), float(sys.argv[2]), sys.argv[3])
