"""The checks `trainer` and `share`: each runs a script alone, on one worker and on two, and reports what differs.

One worker shows the added time and memory. Two share the device, so they show only the shapes and the merged model.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import replace

from anabranch.commands.gpu_check.bench import Bench, Figures, Outcome
from anabranch.commands.gpu_check.runs import SCRIPT
from anabranch.workers.member.steps.shapes import MIN_SHAPES

TITLES = {"trainer": "Trainer script", "share": "loop with anabranch.share"}
# Each of the six runs trains for about this long, within these limits on its steps.
TRAINING_S = 8.0
MIN_STEPS = 100
MAX_STEPS = 500
TOLERANCE = 0.05  # by which a launched script's loss may exceed its loss alone


def size(quick: bool) -> str:
    return "toy" if quick else "full"


def steps(bench: Bench) -> int:
    fitting = int(TRAINING_S / bench.probe["step_s"])
    if bench.quick:
        return MIN_STEPS
    return min(MAX_STEPS, max(MIN_STEPS, fitting))


def compare(kind: str, bench: Bench) -> Outcome:
    device, environment = only_visible(bench.device)
    runs = replace(bench.runs, environment=environment)
    script = [SCRIPT, kind, device, size(bench.quick), str(steps(bench))]
    [alone], [one], two = (runs.run(script, workers) for workers in range(3))
    return Outcome(
        {"alone": alone, "one": one, "two": two}, list(faults(alone, one, two)), list(_rows(alone, one, two))
    )


def only_visible(device: str) -> tuple[str, dict[str, str]]:
    """Hide the other GPUs, since the Trainer uses all that it sees. Returns the new name, and the variable."""
    kind, _, index = device.partition(":")
    variable = {"cuda": "CUDA_VISIBLE_DEVICES", "xpu": "ZE_AFFINITY_MASK"}.get(kind)
    if variable is None:
        return device, {}
    visible = os.environ.get(variable)
    return f"{kind}:0", {variable: visible.split(",")[int(index)] if visible else index}


def _rows(alone: Figures, one: Figures, two: list[Figures]) -> Iterator[tuple[str, str]]:
    def added(key: str, unit: str) -> str:
        if alone[key] is None:
            return "not reported by this device"
        return f"{alone[key]:.2f} {unit} alone, {one[key] - alone[key]:+.2f} {unit} launched"

    yield "median step", added("usual_ms", "ms")
    yield "mean step", added("mean_ms", "ms")
    yield "peak memory", added("peak_mb", "MB")
    yield "batch sizes", f"{alone['shapes']} alone, {two[0]['shapes']} and {two[1]['shapes']} on two workers"
    yield "held-out loss", f"{alone['loss']:.3f} alone, {one['loss']:.3f} on one worker, {two[0]['loss']:.3f} on two"


def faults(alone: Figures, one: Figures, two: list[Figures]) -> Iterator[str]:
    for name, result in (("one worker", one), ("two workers", two[0])):
        if not result["loss"] <= (1 + TOLERANCE) * alone["loss"]:
            yield f"the loss on {name} is more than {TOLERANCE:.0%} above the loss alone"
    if two[0]["weights"] != two[1]["weights"]:
        yield "the two workers have ended with different weights"
    if one["shapes"] != alone["shapes"]:
        yield f"a single worker has used the batch sizes {one['shapes']}"
    if any(len(result["shapes"]) > MIN_SHAPES for result in two):
        yield f"a worker has used more than {MIN_SHAPES} batch sizes"
