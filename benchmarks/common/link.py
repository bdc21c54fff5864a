"""A relay process that limits bandwidth and adds latency.

All connections share the bandwidth of each direction. Packet loss is not simulated.
"""

from __future__ import annotations

import queue
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from anabranch.queue.payloads.wire import Throttle
from benchmarks.common import live

BUFFER = 1 << 16  # bytes that the relay's own sockets hold: they are no part of the line
DELAY_S = 0.01


def start(
    port: int, bits_per_s: float, folder: Path, entries: Sequence[int] = (0,)
) -> tuple[subprocess.Popen[bytes], int]:
    """Start a relay to `port`. Return its process and its own port, which is the first free one of `entries`."""
    said = Path(tempfile.mkdtemp(dir=folder)) / "port"
    process = live.start(["benchmarks.common.link", str(port), str(bits_per_s), str(said), *map(str, entries)])
    return process, int(live.until(lambda: said.exists() and said.read_text(), "the line is there", by=[process]))


def pass_on(source: socket.socket, target: socket.socket, throttle: Throttle) -> None:
    """One direction of one connection, until it ends."""
    waiting: queue.Queue[tuple[float, bytes]] = queue.Queue()

    def deliver() -> None:
        while True:
            due, data = waiting.get()
            time.sleep(max(0.0, due - time.monotonic()))
            try:
                if not data:
                    target.shutdown(socket.SHUT_WR)
                    return
                target.sendall(data)
            except OSError:
                return

    threading.Thread(target=deliver, daemon=True).start()
    data = b"x"
    while data:
        try:
            data = source.recv(throttle.part)
        except OSError:
            data = b""
        throttle.wait(len(data))
        waiting.put((time.monotonic() + DELAY_S, data))


def main(port: str, bits_per_s: str, said: str, *entries: str) -> None:
    """Relay until somebody ends it."""
    up, down = (Throttle(float(bits_per_s) / 8) for _ in range(2))
    with socket.socket() as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER)
        for entry in entries:
            with suppress(OSError):
                listener.bind(("127.0.0.1", int(entry)))
                break
        else:
            sys.exit("all offered ports are taken")
        listener.listen()
        Path(f"{said}.new").write_text(str(listener.getsockname()[1]))
        Path(f"{said}.new").rename(said)
        while True:
            near, far = listener.accept()[0], socket.socket()
            far.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER)
            far.connect(("127.0.0.1", int(port)))
            for source, target, throttle in ((near, far, up), (far, near, down)):
                target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=pass_on, args=(source, target, throttle), daemon=True).start()


if __name__ == "__main__":
    main(*sys.argv[1:])
