"""Compares the duration of a whole round with a float32 all-reduce on Gloo."""

from __future__ import annotations

import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from datetime import timedelta
from itertools import pairwise
from pathlib import Path

import torch
import torch.distributed as dist

from anabranch.merge.codecs import Codec
from benchmarks.common import live
from benchmarks.common.rows import Row, ratio

WIDTH, LAYERS = 1024, 24  # 25 million parameters
STEP_S = 0.01
MOST: dict[Codec, float] = {"fp32": 2.0, "bf16": 1.2, "int4": 0.8}  # by codec, up
DOWN: dict[Codec, Codec] = {"fp32": "bf16", "bf16": "bf16", "int4": "int4"}
SETTINGS = {
    "rounds.fragments": 1,
    "rounds.inner_steps": 1,
    "rounds.quorum": "all",
    "merge.matrix": "average",
    "checkpoint.every_s": 3600,
}


def model(width: int, layers: int) -> torch.nn.Module:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    return torch.nn.Sequential(*[torch.nn.Linear(width, width, bias=False) for _ in range(layers)])


def rows(quick: bool) -> Iterator[Row]:
    width, layers, rounds, counts = (32, 2, 3, (2,)) if quick else (WIDTH, LAYERS, 12, (2, 4))
    codecs = list(MOST)[:1] if quick else list(MOST)
    for workers in counts:
        reference = all_reduced(workers, width, layers, rounds)
        for codec in codecs:
            ours = round_of(workers, codec, width, layers, rounds)
            yield ratio(
                f"whole round of {workers} workers, {codec}",
                ours / reference,
                "all-reduce (DiLoCo on Gloo, float32)",
                f"{ours:.2f} s, all-reduce {reference:.2f} s",
                most=MOST[codec],
            )


def round_of(workers: int, codec: Codec, width: int, layers: int, rounds: int) -> float:
    """Median seconds from one merge to the next, with everybody in each."""
    with live.run_with({**SETTINGS, "workers.codec": codec, "workers.broadcast": DOWN[codec]}) as run:
        arguments = ["benchmarks.speed.round_speed", "worker", run.url, str(width), str(layers)]
        processes = [live.start([*arguments, f"w{number}"]) for number in range(workers)]
        try:

            def whole() -> list[float]:
                merged = [event for event in run.tape("merged") if len(event["weights"]) == workers]
                return [event["time"] for event in merged] if len(merged) > rounds else []

            times = live.until(whole, f"{rounds} rounds are merged", 30.0 + 20.0 * rounds)
        finally:
            live.end(processes)
    return float(statistics.median(later - earlier for earlier, later in pairwise(times)))


def work(url: str, width: str, layers: str, name: str) -> None:
    """A worker's process."""
    import anabranch

    with anabranch.join(url, model(int(width), int(layers)), name=name) as session:
        while not session.stopped:
            time.sleep(STEP_S)
            session.step(tokens=1)


def all_reduced(workers: int, width: int, layers: int, rounds: int) -> float:
    """Median seconds of the same by torch.distributed."""
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder) / "seconds"
        arguments = [
            "benchmarks.speed.round_speed",
            "reduce",
            folder,
            str(workers),
            str(width),
            str(layers),
            str(rounds),
        ]
        processes = [live.start([*arguments, str(rank)]) for rank in range(workers)]
        try:
            return float(live.until(lambda: out.exists() and out.read_text(), "the all-reduce is timed"))
        finally:
            live.end(processes)


def reduce(folder: str, workers: str, width: str, layers: str, rounds: str, rank: str) -> None:
    """A process of the reference; the first one writes what it took."""
    parameters = list(model(int(width), int(layers)).parameters())
    dist.init_process_group(
        "gloo", init_method=f"file://{folder}/meet", rank=int(rank), world_size=int(workers),
        timeout=timedelta(seconds=live.PATIENCE_S),
    )  # fmt: skip
    base = torch.cat([parameter.detach().reshape(-1) for parameter in parameters])
    change = torch.empty_like(base)
    taken = []
    with torch.no_grad():
        for _ in range(int(rounds) + 1):
            dist.barrier()
            began = time.perf_counter()
            at = 0
            for parameter in parameters:
                part = slice(at, at := at + parameter.numel())
                torch.sub(base[part], parameter.reshape(-1), out=change[part])
            dist.all_reduce(change)
            base.sub_(change, alpha=1 / int(workers))
            at = 0
            for parameter in parameters:
                parameter.copy_(base[at : (at := at + parameter.numel())].view_as(parameter))
            taken.append(time.perf_counter() - began)
    if rank == "0":
        partial = Path(folder) / "partial"
        partial.write_text(str(statistics.median(taken[1:])))
        partial.rename(Path(folder) / "seconds")
    dist.barrier()


if __name__ == "__main__":
    (work if sys.argv[1] == "worker" else reduce)(*sys.argv[2:])
