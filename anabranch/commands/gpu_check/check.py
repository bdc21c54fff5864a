"""Runs each script alone, on one worker and on two, and reports what differs.

One worker shows the added time and memory. Two share the device, so they show only the shapes and the merged model.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable, Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from anabranch.commands.gpu_check.runs import Runs
from anabranch.errors import AnabranchError, UsageError
from anabranch.workers.member.steps.shapes import FEWEST

SCRIPT = "anabranch.commands.gpu_check.script"
KINDS = {"trainer": "Trainer script", "share": "loop with anabranch.share"}
LIMIT_S = 280.0  # Ending the processes takes the rest of five minutes, at worst.
TRAINING_S, FEWEST_STEPS, MOST_STEPS = 8.0, 100, 500  # of each of the six runs
TOLERANCE = 0.05  # by which a launched script's loss may exceed its loss alone

Result = dict[str, Any]


def check(wish: str, only: str | None, show: Callable[[str], None], *, quick: bool) -> bool:
    """Returns whether every script has passed. Raises `UsageError`."""
    kinds, began, size, passed = _kinds(only), time.monotonic(), "toy" if quick else "full", True
    with tempfile.TemporaryDirectory(prefix="anabranch-") as folder:
        runs = Runs(Path(folder), began + LIMIT_S)
        [probe] = runs.run([SCRIPT, "probe", wish, size, "1"])
        if "refusal" in probe:
            raise UsageError(probe["refusal"])
        device, runs.environment = only_visible(probe["device"])
        steps = FEWEST_STEPS if quick else min(MOST_STEPS, max(FEWEST_STEPS, int(TRAINING_S / probe["step_s"])))
        show(f"{probe['shown']}: {probe['parameters']:,} parameters, {steps} steps")
        for kind in kinds:
            show(KINDS[kind])
            try:
                [alone], [one], two = (runs.run([SCRIPT, kind, device, size, str(steps)], n) for n in range(3))
            except AnabranchError as error:
                found = [str(error)]
            else:
                for label, text in _figures(alone, one, two):
                    show(f"  {label:<15}{text}")
                found = list(faults(alone, one, two))
            for fault in found:
                show(f"  FAILED: {fault}")
            passed &= not found
    show(f"{'passed' if passed else 'FAILED'} in {time.monotonic() - began:.0f} s")
    return passed


def _kinds(only: str | None) -> list[str]:
    if only is not None and only not in KINDS:
        raise UsageError(f"--only {only!r}: expected {' or '.join(KINDS)}")
    if find_spec("torch") is None:
        raise UsageError("torch is not installed: run the check in the environment of your training script")
    if only != "share" and not (find_spec("transformers") and find_spec("accelerate")):
        raise UsageError("the Trainer script needs transformers and accelerate: install them, or pass --only share")
    return [only] if only else list(KINDS)


def only_visible(device: str) -> tuple[str, dict[str, str]]:
    """Hide the other GPUs, since the Trainer uses all that it sees. Returns the new name, and the variable."""
    kind, _, index = device.partition(":")
    if (variable := {"cuda": "CUDA_VISIBLE_DEVICES", "xpu": "ZE_AFFINITY_MASK"}.get(kind)) is None:
        return device, {}
    visible = os.environ.get(variable)
    return f"{kind}:0", {variable: visible.split(",")[int(index)] if visible else index}


def _figures(alone: Result, one: Result, two: list[Result]) -> Iterator[tuple[str, str]]:
    def added(key: str, unit: str) -> str:
        if alone[key] is None:
            return "not reported by this device"
        return f"{alone[key]:.2f} {unit} alone, {one[key] - alone[key]:+.2f} {unit} launched"

    yield "median step", added("usual_ms", "ms")
    yield "mean step", added("mean_ms", "ms")
    yield "peak memory", added("peak_mb", "MB")
    yield "batch sizes", f"{alone['shapes']} alone, {two[0]['shapes']} and {two[1]['shapes']} on two workers"
    yield "held-out loss", f"{alone['loss']:.3f} alone, {one['loss']:.3f} on one worker, {two[0]['loss']:.3f} on two"


def faults(alone: Result, one: Result, two: list[Result]) -> Iterator[str]:
    for name, result in (("one worker", one), ("two workers", two[0])):
        if not result["loss"] <= (1 + TOLERANCE) * alone["loss"]:
            yield f"the loss on {name} is more than {TOLERANCE:.0%} above the loss alone"
    if two[0]["weights"] != two[1]["weights"]:
        yield "the two workers have ended with different weights"
    if one["shapes"] != alone["shapes"]:
        yield f"a single worker has used the batch sizes {one['shapes']}"
    if any(len(result["shapes"]) > FEWEST for result in two):
        yield f"a worker has used more than {FEWEST} batch sizes"
