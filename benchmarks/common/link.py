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
from contextlib import suppress
from pathlib import Path

from anabranch.queue.payloads.wire import Throttle
from benchmarks.common import live

BUFFER = 1 << 16  # bytes that the relay's own sockets hold: they are no part of the line
DELAY_S = 0.01


def start(port: int, bits_per_s: float, folder: Path, *, below: bool = False) -> tuple[subprocess.Popen[bytes], int]:
    """A line to `port` on this machine; the process, and the port to connect to instead: the next free one above, or
    `below`."""
    said = Path(tempfile.mkdtemp(dir=folder)) / "port"
    step = "-1" if below else "1"
    process = live.start(["benchmarks.common.link", str(port), step, str(bits_per_s), str(said)])
    return process, int(live.until(lambda: said.exists() and said.read_text(), "the line is there"))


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


def main(port: str, step: str, bits_per_s: str, said: str) -> None:
    """Relay until somebody ends it."""
    up, down = (Throttle(float(bits_per_s) / 8) for _ in range(2))
    with socket.socket() as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER)
        for other in range(int(port) + int(step), 1 << 16 if step == "1" else 1 << 10, int(step)):
            with suppress(OSError):
                listener.bind(("127.0.0.1", other))
                break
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
