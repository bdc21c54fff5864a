"""Measures the latency from closing a round to applying its version, and the synchronizer's peak memory."""

from __future__ import annotations

import re
import socket
import statistics
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import numpy as np

from anabranch.merge.codecs import encoded_bytes
from anabranch.spec import RunSpec
from benchmarks.common import live
from benchmarks.common.machine import cores
from benchmarks.common.rows import Row, in_turns, ratio
from benchmarks.speed import merge_speed
from benchmarks.speed.payload_speed import fill
from benchmarks.speed.round_speed import SETTINGS, STEP_S, model

WORKERS = 2
SHIPPED = RunSpec().workers


def rows(quick: bool) -> Iterator[Row]:
    width, layers, rounds = (32, 2, 2) if quick else (1024, 16, 12)
    size = width * width * layers
    sent, given = encoded_bytes(SHIPPED.codec, size), encoded_bytes(SHIPPED.broadcast, size)
    with ThreadPoolExecutor(cores()) as pool, _moving(given) as move:
        needed = in_turns({"merge": _merging(size, pool), "move": move}, 1 if quick else 7)
    took, grown = measure(width, layers, rounds)
    least = needed["merge"] + 2 * needed["move"]
    yield ratio(
        f"closing a round → {size * 4 >> 20} MB applied by a worker", took / least,
        "merge + 2 × moving the bytes once",
        f"{1000 * took:.0f} ms; merge {1000 * needed['merge']:.0f}, moving {1000 * needed['move']:.0f}", most=1.0,
    )  # fmt: skip
    allowed = 8 * size + 8 * size + 1.5 * WORKERS * sent
    yield ratio(
        f"memory of the synchronizer, {size / 1e6:.0f}M parameters in one fragment", grown / allowed,
        "16 bytes per parameter + 1.5 × payloads", f"{grown / 1e6:.0f} of {allowed / 1e6:.0f} MB", most=1.0,
    )  # fmt: skip


def _merging(size: int, pool: ThreadPoolExecutor) -> merge_speed.Work:
    fragment, generator = merge_speed.fragment_of(size), np.random.default_rng(0)
    theta, *deltas = (generator.standard_normal(fragment.size, dtype=np.float32) for _ in range(WORKERS + 1))
    return merge_speed.merging(fragment, theta, deltas, "average", pool)


@contextmanager
def _moving(size: int) -> Iterator[merge_speed.Work]:
    data, into = bytes(size), np.empty(size, np.uint8).data
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as near,
        listener.accept()[0] as far,
    ):

        def work() -> None:
            sending = threading.Thread(target=near.sendall, args=[data])
            sending.start()
            fill(far, into)
            sending.join()

        yield work


def measure(width: int, layers: int, rounds: int) -> tuple[float, float]:
    """Median seconds until the last worker holds a version, and bytes of memory."""
    with live.run_with(SETTINGS) as run:
        before = _memory(run.pid, "VmRSS")
        notes = [run.directory / f"held-{number}" for number in range(WORKERS)]
        workers = [
            live.start(["benchmarks.speed.hand_over", run.url, str(width), str(layers), str(note)]) for note in notes
        ]
        try:

            def there() -> bool:
                return all(note.exists() and len(note.read_text().splitlines()) > rounds for note in notes)

            live.until(there, f"{rounds} versions are held")
            held = [dict(map(_read, note.read_text().splitlines())) for note in notes]
            grown = _memory(run.pid, "VmHWM") - before
            closed = {event["version"]: event["time"] - event["merge_s"] for event in run.tape("merged")}
        finally:
            live.end(workers)
    common = set.intersection(*map(set, held)) & set(closed)
    return statistics.median(max(of[version] for of in held) - closed[version] for version in common), grown


def _read(line: str) -> tuple[int, float]:
    version, moment = line.split()
    return int(version), float(moment)


def _memory(pid: int, what: str) -> int:
    """Bytes; `what` as in /proc."""
    found = re.search(rf"{what}:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    assert found is not None
    return 1024 * int(found[1])


def work(url: str, width: str, layers: str, note: str) -> None:
    """A worker that writes down when it holds which version."""
    import anabranch

    with anabranch.join(url, model(int(width), int(layers))) as session, Path(note).open("w", buffering=1) as file:
        newest = session.versions()[0]
        while not session.stopped:
            time.sleep(STEP_S)
            session.step(tokens=1)
            if (version := session.versions()[0]) != newest:
                newest = version
                file.write(f"{version} {time.time()}\n")


if __name__ == "__main__":
    work(*sys.argv[1:])
