"""Compares the throughput of two workers on slow links with DDP on Gloo, for README.md.

Steps sleep instead of computing, so the processes do not compete for cores.
"""

from __future__ import annotations

import json
import re
import socket
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import FileStore

from anabranch._util.loops import run_async
from anabranch.admin.operate import status
from anabranch.queue.client.url import RunUrl
from benchmarks.common import link, live, machine
from benchmarks.common.tables import rewrite
from benchmarks.peers.meeting import model

DOCS = Path(__file__).parents[2] / "docs"
RATES = (1000e6, 100e6, 20e6, 5e6)  # bits per second
STEP_S = 0.05
LOCAL = 0.0  # a rate: no line in between
WIDTH, LAYERS = 512, 4  # one million parameters


@dataclass(frozen=True)
class Point:
    """What is kept of the speed without a line; `merged`: share of everybody's tokens that came into the model."""

    bits_per_s: float
    decoupled: float
    merged: float
    data_parallel: float


def points(rates: Sequence[float], width: int, layers: int, steps: int) -> Iterator[Point]:
    own, _ = decoupled(LOCAL, width, layers, steps)
    theirs = data_parallel(LOCAL, width, layers, steps)
    for rate in rates:
        ours, merged = decoupled(rate, width, layers, steps)
        yield Point(rate, ours / own, merged, data_parallel(rate, width, layers, min(steps, 12)) / theirs)


def decoupled(rate: float, width: int, layers: int, steps: int) -> tuple[float, float]:
    """Steps per second of one of two workers, and which share of what had an outcome was merged."""
    # Uploads to a separate payload server would bypass the slow link.
    with live.run_with({}, "--payloads", "none") as run, tempfile.TemporaryDirectory() as folder:
        port = int(re.findall(r":(\d+)/", run.url)[0])
        lines = [link.start(port, rate, Path(folder)) for _ in range(2)] if rate else []
        ports = [other for _, other in lines] or [port, port]
        urls = [run.url.replace(f":{port}/", f":{other}/") for other in ports]
        outs = [Path(folder) / f"speed-{number}" for number in range(2)]
        workers = [
            live.start(["benchmarks.speed.slow_links", "worker", url, str(width), str(layers), str(steps), str(out)])
            for url, out in zip(urls, outs, strict=True)
        ]
        try:
            speed = float(
                live.until(lambda: outs[0].exists() and outs[0].read_text(), "the steps are made", 600.0, workers)
            )
            members = run_async(status(RunUrl.parse(run.url)))["members"]
        finally:
            live.end([*workers, *(process for process, _ in lines)])
    settled = {name: sum(member[name] for member in members) for name in ("applied", "rejected", "discarded")}
    return speed, settled["applied"] / max(1.0, sum(settled.values()))


def work(url: str, width: str, layers: str, steps: str, out: str) -> None:
    """A worker's process; it goes on after it was timed."""
    import anabranch

    with anabranch.join(url, model(int(width), int(layers))) as session:
        began, made = time.perf_counter(), 0
        while not session.stopped:
            time.sleep(STEP_S)
            session.step(tokens=1)
            made += 1
            if made == int(steps):
                _say(out, made / (time.perf_counter() - began))


def data_parallel(rate: float, width: int, layers: int, steps: int) -> float:
    """Steps per second of two processes."""
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder) / "speed"
        common = ["benchmarks.speed.slow_links", "parallel", folder, str(rate), str(width), str(layers), str(steps)]
        ranks = [live.start([*common, str(rank)]) for rank in range(2)]
        try:
            return float(live.until(lambda: out.exists() and out.read_text(), "the steps are made", 600.0, ranks))
        finally:
            live.end(ranks)


def ports_like(own: int, other: int) -> list[int]:
    """List ports that Gloo orders like `own`. That order decides who connects, so both would otherwise wait.

    Gloo compares the ports in network byte order, in which a neighboring port may lie on the other side.
    """
    direction = socket.htons(own) - socket.htons(other)
    ports = range(65535, 1023, -1)
    return [port for port in ports if direction * (socket.htons(port) - socket.htons(other)) > 0][:100]


class Detour(dist.Store):  # type: ignore[misc, name-defined]
    """Tells the other of two processes to come by a line. Gloo publishes where it listens as a socket's address."""

    def __init__(self, store: Any, rank: int, rate: float, folder: Path) -> None:
        super().__init__()
        self._store, self._rank, self._rate, self._folder = store, rank, rate, folder
        self._published = 0

    def set(self, key: str, value: Any) -> None:
        value = value.encode() if isinstance(value, str) else value
        if self._rate and (found := re.search(rb"\x02\x00(..)\x7f\x00\x00\x01", value, re.DOTALL)):
            port = int.from_bytes(found[1], "big")
            _, line = link.start(port, self._rate, self._folder, ports_like(port, self._others(port)))
            value = value[: found.start(1)] + line.to_bytes(2, "big") + value[found.end(1) :]
        self._store.set(key, value)

    def _others(self, port: int) -> int:
        """Return the port on which the other process listens."""
        self._published += 1
        self._store.set(f"{self._published} of {self._rank}", str(port))
        return int(self._store.get(f"{self._published} of {1 - self._rank}"))

    def get(self, key: str) -> bytes:
        return bytes(self._store.get(key))

    def wait(self, keys: list[str], *timeout: timedelta) -> None:
        self._store.wait(keys, *timeout)

    def add(self, key: str, amount: int) -> int:
        return int(self._store.add(key, amount))

    def check(self, keys: list[str]) -> bool:
        return bool(self._store.check(keys))

    def has_extended_api(self) -> bool:
        return False


def parallel(folder: str, rate: str, width: str, layers: str, steps: str, rank: str) -> None:
    """One process of the reference."""
    store = Detour(FileStore(f"{folder}/meet", 2), int(rank), float(rate), Path(folder))
    dist.init_process_group(
        "gloo", store=store, rank=int(rank), world_size=2, timeout=timedelta(seconds=live.PATIENCE_S)
    )
    net = torch.nn.parallel.DistributedDataParallel(model(int(width), int(layers)))
    batch, taken = torch.randn(1, int(width)), []
    for _ in range(int(steps) + 1):
        began = time.perf_counter()
        time.sleep(STEP_S)
        net(batch).sum().backward()
        taken.append(time.perf_counter() - began)
    if rank == "0":
        _say(f"{folder}/speed", int(steps) / sum(taken[1:]))
    dist.barrier()


def _say(out: str, speed: float) -> None:
    Path(f"{out}.new").write_text(str(speed))
    Path(f"{out}.new").rename(out)


def table(found: Sequence[Point]) -> str:
    lines = [
        "| Mbit/s | relative throughput | work merged | DDP relative throughput |",
        "| --: | --: | --: | --: |",
        *(
            f"| {point.bits_per_s / 1e6:g} | {point.decoupled:.2f} | {point.merged:.0%} | {point.data_parallel:.3f} |"
            for point in found
        ),
    ]
    return "\n".join(lines)


def plot(found: Sequence[Point]) -> str:
    from benchmarks.common.plots import COLORS, drawing, svg  # workers' processes need none

    drawn = drawing(6.0, 3.4)
    panel = drawn.subplots()
    rates = [point.bits_per_s / 1e6 for point in found]
    panel.plot(rates, [p.decoupled for p in found], "o-", color=COLORS["decoupled"], label="Anabranch")
    panel.plot(rates, [p.merged for p in found], "--", color=COLORS["decoupled"], label="share of its work merged")
    panel.plot(rates, [p.data_parallel for p in found], "o-", color=COLORS["sync_dp"], label="data-parallel (DDP)")
    panel.set(xscale="log", ylim=(0, 1.08), xlabel="network of each worker, Mbit/s", ylabel="relative throughput")
    panel.xaxis.set_major_formatter("{x:g}")
    panel.legend()
    return svg(drawn)


def main() -> None:
    found = []
    for point in points(RATES, WIDTH, LAYERS, 240):
        found.append(point)
        sys.stderr.write(f"{point}\n")
    processor = f"{machine.processor()}, {machine.cores()} cores"
    text = json.dumps({"processor": processor, "points": [asdict(point) for point in found]}, indent=1)
    (DOCS / "results" / "slow_links.json").write_text(text + "\n")
    (DOCS / "slow_links.svg").write_text(plot(found))
    rewrite(Path(__file__).with_name("README.md"), table(found), "slow links")


if __name__ == "__main__":
    if sys.argv[1:]:
        (work if sys.argv[1] == "worker" else parallel)(*sys.argv[2:])
    else:
        main()
