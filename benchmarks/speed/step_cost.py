"""Measures the share of time that a training thread spends inside `session.step`."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks.common import live
from benchmarks.common.rows import Row, ratio
from benchmarks.speed.round_speed import model

SETTINGS = {"rounds.fragments": 8, "rounds.inner_steps": 24, "merge.matrix": "average"}
STEP_S = 0.1


def rows(quick: bool) -> Iterator[Row]:
    width, layers, steps = (32, 2, 10) if quick else (1024, 10, 240)  # 10 million parameters
    with live.run_with(SETTINGS) as run:
        out = run.directory / "taken"
        worker = live.start(["benchmarks.speed.step_cost", run.url, str(width), str(layers), str(steps), str(out)])
        try:
            taken = json.loads(live.until(lambda: out.exists() and out.read_text(), f"{steps} steps are made"))
        finally:
            live.end([worker])
    share = taken["inside_s"] / taken["steps_s"]
    measured = f"{1000 * taken['inside_s'] / steps:.2f} of {1000 * taken['steps_s'] / steps:.0f} ms, longest "
    measured += f"{1000 * taken['longest_s']:.0f} ms, {taken['adopted']} fragments adopted"
    yield ratio(
        f"{width * width * layers / 1e6:.0f}M parameters: time in session.step", share, "a step", measured, most=0.01
    )


def work(url: str, width: str, layers: str, steps: str, out: str) -> None:
    """The worker's process."""
    import torch

    import anabranch

    net = model(int(width), int(layers))
    batch, adopted = torch.randn(64, int(width)), set[tuple[int, int]]()
    with anabranch.join(url, net, name="w") as session:
        inside, began = [], time.perf_counter()
        for _ in range(int(steps)):
            until = time.perf_counter() + STEP_S
            while time.perf_counter() < until:
                net(batch)
            entered = time.perf_counter()
            session.step(tokens=64)
            inside.append(time.perf_counter() - entered)
            adopted |= set(enumerate(session.versions()))
        whole = time.perf_counter() - began
    figures = {"inside_s": sum(inside), "longest_s": max(inside), "steps_s": whole, "adopted": len(adopted)}
    part = Path(out).with_suffix(".new")
    part.write_text(json.dumps(figures))
    part.rename(out)


if __name__ == "__main__":
    work(*sys.argv[1:])
