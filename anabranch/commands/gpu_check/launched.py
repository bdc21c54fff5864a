"""The checks of launched scripts: each runs one alone, on one worker and on two, and reports what differs.

One worker shows the added time and memory. Two share the device, so they show the shapes, the merged model
and the memory of a divided loop.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import replace

from anabranch.commands.gpu_check.bench import Bench, Figures, Outcome
from anabranch.commands.gpu_check.runs import SCRIPT
from anabranch.workers.member.steps.shapes import MAX_SHAPES, MIN_SHAPES

TITLES = {
    "trainer": "Trainer script",
    "share": "loop with anabranch.share",
    "turns": "unchanged loop with whole batches in turn, under a scaler and torch.compile",
    "slices": "unchanged loop with slices, under a scaler and torch.compile",
}
MAX_TURNS_SHARE = 0.9  # Each of two workers that take turns must train less than this share of the batches.
# Each run trains for about this long, within these limits on its steps.
TRAINING_S = 8.0
MIN_STEPS = 100
MAX_STEPS = 500
TOLERANCE = 0.05  # by which a launched script's loss may exceed its loss alone
UNCHANGED_LOOPS = ("turns", "slices")
# Their peak memory may be this multiple of that alone, plus the bytes that `docs/guides/gpu.md` states.
PEAK_FACTOR = 1.05
BYTES_PER_PARAMETER = 5  # An unchanged loop has its base in float32.
BYTES_PER_EXACT_PARAMETER = 8  # Its base and its update are float32.


def size(quick: bool) -> str:
    return "toy" if quick else "full"


def steps(bench: Bench) -> int:
    """Return the number of steps that fill a check's training time on this device."""
    fitting = int(TRAINING_S / bench.probe["step_s"])
    if bench.quick:
        return MIN_STEPS
    return min(MAX_STEPS, max(MIN_STEPS, fitting))


def compare(kind: str, bench: Bench) -> Outcome:
    """Run the script of this kind alone, on one worker and on two, and judge the results."""
    device, environment = only_visible(bench.device)
    runs = replace(bench.runs, environment=environment)
    script = [SCRIPT, kind, device, size(bench.quick), str(steps(bench))]
    launch_options = ["--loss", "mean"] if kind == "slices" else []
    # Workers that share a device slow each other down, so the host would rather keep one as a spare.
    host_options = ["--set=job.spares=false", "--set=job.exact_epochs=true"] if kind in UNCHANGED_LOOPS else []
    [alone], [one], two = (runs.run(script, workers, host_options, launch_options) for workers in range(3))
    found = list(faults(alone, one, two, kind))
    return Outcome({"alone": alone, "one": one, "two": two}, found, list(_rows(alone, one, two)))


def only_visible(device: str) -> tuple[str, dict[str, str]]:
    """Hide the other GPUs, since the Trainer uses all that it sees. Returns the new name, and the variable."""
    kind, _, index = device.partition(":")
    variable = {"cuda": "CUDA_VISIBLE_DEVICES", "xpu": "ZE_AFFINITY_MASK"}.get(kind)
    if variable is None:
        return device, {}
    visible = os.environ.get(variable)
    return f"{kind}:0", {variable: visible.split(",")[int(index)] if visible else index}


def _rows(alone: Figures, one: Figures, two: list[Figures]) -> Iterator[tuple[str, str]]:
    """Yield the label and the text of each line that compares the three runs."""

    def added(key: str, unit: str) -> str:
        if alone[key] is None:
            return "not reported by this device"
        return f"{alone[key]:.2f} {unit} alone, {one[key] - alone[key]:+.2f} {unit} launched"

    yield "median step", added("usual_ms", "ms")
    yield "mean step", added("mean_ms", "ms")
    yield "peak memory", added("peak_mb", "MB")
    if alone["peak_mb"] is not None:
        yield "peak on two", f"{two[0]['peak_mb']:.2f} and {two[1]['peak_mb']:.2f} MB"
    yield "batch sizes", f"{alone['shapes']} alone, {two[0]['shapes']} and {two[1]['shapes']} on two workers"
    yield "real batches", f"{alone['batches']} alone, {two[0]['batches']} and {two[1]['batches']} on two workers"
    yield "held-out loss", f"{alone['loss']:.3f} alone, {one['loss']:.3f} on one worker, {two[0]['loss']:.3f} on two"


def faults(alone: Figures, one: Figures, two: list[Figures], kind: str = "share") -> Iterator[str]:
    """Yield a sentence for each way in which the launched runs differ too much from the script alone."""
    for name, result in (("one worker", one), ("two workers", two[0])):
        if not result["loss"] <= (1 + TOLERANCE) * alone["loss"]:
            yield f"the loss on {name} is more than {TOLERANCE:.0%} above the loss alone"
    if two[0]["weights"] != two[1]["weights"]:
        yield "the two workers have ended with different weights"
    if one["shapes"] != alone["shapes"]:
        yield f"a single worker has used the batch sizes {one['shapes']}"
    most_shapes = {"turns": 1, "slices": MAX_SHAPES}.get(kind, MIN_SHAPES)
    if any(len(result["shapes"]) > most_shapes for result in two):
        yield f"a worker has used more than {most_shapes} batch sizes"
    if kind == "turns" and any(result["batches"] > MAX_TURNS_SHARE * alone["batches"] for result in two):
        yield "the two workers have not taken turns"
    if kind == "slices" and all(result["shapes"] == alone["shapes"] for result in two):
        yield "the two workers have not sliced their batches"
    if kind in UNCHANGED_LOOPS and alone["peak_mb"] is not None:
        allowed_mb = _allowed_peak_mb(alone)
        peak_mb = max(result["peak_mb"] for result in (one, *two))
        if peak_mb > allowed_mb:
            yield f"a worker's peak memory of {peak_mb:.2f} MB is above the limit of {allowed_mb:.2f} MB"


def _allowed_peak_mb(alone: Figures) -> float:
    exact = alone["exact_parameters"]
    added_bytes = BYTES_PER_PARAMETER * (alone["parameters"] - exact) + BYTES_PER_EXACT_PARAMETER * exact
    return float(PEAK_FACTOR * alone["peak_mb"] + added_bytes / 1e6)
