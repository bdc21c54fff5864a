"""Measures the host's CPU time, memory and disk writes in default runs at real model sizes and at a GPU's pace."""

from __future__ import annotations

import json
import re
import statistics
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import psutil

from anabranch.host.sizing import checkpoint_writes
from anabranch.orchestrator.options import GB, WRITE_BUDGET_GB
from anabranch.orchestrator.storage.checkpoint_schedule import DAY_S, interval_s
from anabranch.spec import RunSpec
from benchmarks.common import live, machine, paced_worker
from benchmarks.common.rows import Row


class Case(NamedTuple):
    model: str
    workers: int
    step_s: float
    seconds: float  # measured, after a warm-up of half that time
    most_steps: int | None = None  # target per cycle
    most_bytes: int | None = None  # target per parameter
    most_copies: int = 25  # target for the host's CPU time


CASES = (Case("GPT-2", 2, 0.25, 50, 12, 16), Case("LoRA", 3, 1.0, 40, most_copies=50), Case("large", 2, 1.0, 80))
SHORT_STEPS = (Case("small", 4, 0.05, 24, 16), Case("tiny", 2, 0.01, 12))
FLEETS = tuple(Case("small", workers, 1.0, 24) for workers in (2, 4, 16))


def usage(pid: int) -> tuple[float, int, int]:
    """Return the CPU seconds, bytes written and summed peak memory of a process and its descendants."""
    family = [root := psutil.Process(pid), *root.children(recursive=True)]
    status = "".join(Path(f"/proc/{one.pid}/status").read_text() for one in family)
    return (
        sum(sum(one.cpu_times()[:4]) for one in family),
        sum(one.io_counters().write_bytes for one in family),
        1024 * sum(map(int, re.findall(r"VmHWM:\s+(\d+)", status))),
    )


def measure(case: Case, settings: dict[str, str] | None = None) -> dict[str, float]:
    size = paced_worker.parameters(case.model)
    with live.run_with(settings or {}) as run, paced_worker.workers(run, *case[:3]) as log:
        time.sleep(case.seconds / 2)
        if case.model != "tiny":  # Measure the steady state, after the write budget has taken effect.
            live.until(lambda: "only checkpoints" in (run.directory / "log").read_text(), "the budget applies", 300)
        began, before = time.time(), usage(run.pid)
        time.sleep(case.seconds)
        live.until(lambda: any(event["time"] > began for event in run.event_log("merged")), "a fragment is merged")
        ended, after = time.time(), usage(run.pid)
        merges = [event for event in run.event_log("merged") if began < event["time"] <= ended]
        steps = [tuple(map(float, line.split())) for line in log.read_text().splitlines()]
    seconds, cycles = ended - began, len(merges) / RunSpec().rounds.fragments
    return {
        "ns": 1e9 * (after[0] - before[0]) / cycles / size,
        "steps": seconds / cycles / case.step_s,
        "workers": statistics.fmean(len(event["weights"]) for event in merges),
        "bytes": after[2] / size,
        "tb": (after[1] - before[1]) / seconds * DAY_S / 1e12,
        "blocked": 100 * sum(inside for when, inside in steps if began < when <= ended) / seconds,
    }


def _rows(case: Case) -> Iterator[Row]:
    size, copy_ns, found = paced_worker.parameters(case.model), machine.copy_ns(), measure(case)
    name = f"{case.model} ({f'{size / 1e6:.0f}M' if size > 1e6 else f'{size / 1e3:.0f}K'}), {case.workers} workers"
    cpu = f"{found['ns']:.0f} ns per parameter and cycle"
    merged, step = f"{found['workers']:.1f} workers per merge", f"a step, {case.step_s:g} s"
    cycle = Row(f"{name}: cycle", round(found["steps"], 1), "ratio", case.most_steps, "most", step, merged)
    if case in SHORT_STEPS:
        yield cycle
        return
    copies, copy = round(found["ns"] / copy_ns), f"a copy, {copy_ns:.2f} ns"
    yield Row(f"{name}: host CPU", copies, "ratio", case.most_copies, "most", copy, cpu)
    yield Row(
        f"{name}: host memory", round(found["bytes"], 1), "bytes", case.most_bytes, "most", "a parameter", "peak"
    )
    if case in FLEETS:
        return
    yield cycle
    # No checkpoint falls into so short a run.
    every_s = interval_s(RunSpec(), size, WRITE_BUDGET_GB * GB, frozenset())
    saved = checkpoint_writes(RunSpec(), size, every_s) / 1e12
    disk = f"{found['tb']:.3f} measured, {saved:.2f} computed for checkpoints"
    yield Row(f"{name}: disk writes", round(found["tb"] + saved, 2), "TB/day", 0.3, "most", measured=disk)
    yield Row(f"{name}: training blocked", round(found["blocked"], 1), "%", measured="parameters on the CPU")


def rows(quick: bool) -> Iterator[Row]:
    for case in (Case("tiny", 1, 0.02, 1),) if quick else (*CASES, *SHORT_STEPS, *FLEETS):
        yield from _rows(case)


if __name__ == "__main__":  # MODEL WORKERS STEP_S SECONDS [KEY=VALUE …]
    model, count, step_s, seconds, *changes = sys.argv[1:]
    one = Case(model, int(count), float(step_s), float(seconds))
    sys.stdout.write(json.dumps(measure(one, dict(change.split("=", 1) for change in changes))) + "\n")
