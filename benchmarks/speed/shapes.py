"""The batch sizes and the throughput of three unequal, noisy workers. It writes docs/guides/gpu.md.

    python -m benchmarks.speed.shapes

The host and the workers are real processes. A step's kernels are emulated by a sleep.
"""

from __future__ import annotations

import math
import os
import random
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

import numpy as np
import torch

from anabranch.commands.gpu_check.runs import VARIABLE, Runs, meet_the_others, save_result
from anabranch.commands.gpu_check.script import BATCH, Model, examples, with_share
from benchmarks.common.tables import markdown, rewrite
from benchmarks.speed.step_cost import PAGE

STEPS, NOISE = 1000, 0.3
EXAMPLE_S = (0.006, 0.009, 0.018)


def thread_seconds():
    """Return how long this thread has run, and how long it has waited for a core. Only Linux tells."""
    return np.array(Path("/proc/thread-self/schedstat").read_text().split()[:2], float) / 1e9


def script():
    number = int(Path(os.environ[VARIABLE]).stem.split()[-1]) - 1
    torch.manual_seed(0)
    model, draw, sizes, times = Model(16, 1), random.Random(number), Counter(), []
    sleeps, thread = [], []

    def step(_, inputs):
        if torch.is_grad_enabled():
            if not times:
                meet_the_others()
                times.append(time.time())
            thread.append(thread_seconds())
            sizes[len(inputs[0])] += 1
            sleeps.append(EXAMPLE_S[number] * len(inputs[0]) * draw.uniform(1 - NOISE, 1 + NOISE))
            time.sleep(sleeps[-1])
            times.append(time.time())

    model.embedding.register_forward_pre_hook(step)
    with_share(model, torch.optim.AdamW(model.parameters()), examples(STEPS * BATCH, 2), torch.device("cpu"))
    spent = [sum(sleeps), *(thread[-1] - thread[0])]
    save_result({"spent": spent, "sizes": sorted(sizes.items()), "began": times[0], "ended": times[-1]})


def main():
    with tempfile.TemporaryDirectory() as folder:
        results = Runs(Path(folder), math.inf).run([__spec__.name], len(EXAMPLE_S))
    took = max(one["ended"] for one in results) - min(one["began"] for one in results)
    lines = [["worker's time per example", "batch sizes (steps)", "sleeps", "CPU time", "waits for a core", "other"]]
    for seconds, result in zip(EXAMPLE_S, results, strict=True):
        lines.append([f"{1000 * seconds:g} ms", ", ".join(f"{size} ({steps:,})" for size, steps in result["sizes"])])
        lines[-1] += [f"{part:.1f} s" for part in (*result["spent"], took - sum(result["spent"]))]
    ideal = STEPS * BATCH / sum(1 / seconds for seconds in EXAMPLE_S)
    text = f"{markdown(lines)}\n\nThe steps took {took:.0f} s, which is {ideal / took:.2f} of the ideal throughput."
    sys.stdout.write(text + "\n")
    rewrite(PAGE, text, "shapes")


if __name__ == "__main__":
    script() if VARIABLE in os.environ else main()
