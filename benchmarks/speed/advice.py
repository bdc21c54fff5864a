"""Calculate H and the speed-up at equal loss of published GPU jobs, and rewrite the table of them.

    python -m benchmarks.speed.advice

Nothing is trained. The formulas are those with which the host chooses a small H and its spares. README.md lists
the sources and the assumptions.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import NamedTuple

from anabranch.merge.average import MergeRules
from anabranch.merge.codecs import encoded_bytes
from anabranch.orchestrator.core import tuning
from anabranch.orchestrator.core.job import division, larger_parts
from anabranch.orchestrator.core.job.equal_loss import speedup
from anabranch.orchestrator.core.job.progress import RANGES
from anabranch.orchestrator.core.rounds import short_interval
from anabranch.orchestrator.core.rounds.eligibility import MAX_HELD
from anabranch.simulate.merge_time import merge_seconds, typical_fragment
from anabranch.spec import RoundsSpec
from benchmarks.common.tables import markdown, rewrite

PAGE = Path(__file__).parents[2] / "docs/design/speed.md"
LINKS = (20, 100, 1000)  # Mbit/s
JOINING_S = 5.0  # what the start and the end cost the headline's LoRA job on its fastest link


class Job(NamedTuple):
    name: str
    millions: float  # of trained parameters
    steps: int
    step_s: float  # on one GPU
    rank: int | None = None  # of adapters
    weight_bytes: int = 4


JOBS = (
    Job("Llama 3.1 8B, QLoRA", 21, 500, 14, 8),
    Job("FLUX, QLoRA", 4.7, 700, 3.5, 4),
    Job("Whisper small, fine-tuning", 244, 5000, 5.8),
    Job("GPT-2, pretraining", 124, 18865, 2.4),
    Job("ResNet-50, ImageNet", 26, 56300, 0.83),
    Job("BERT-base, MNLI", 110, 36800, 0.13),
    Job("character GPT", 11, 5000, 0.036),
    Job("Llama 3 8B, short QLoRA", 42, 60, 1.19, 16),
    Job("TinyLlama, short full fine-tuning", 1100, 60, 2.6, weight_bytes=2),
    Job("CIFAR-10 speedrun", 2, 476, 0.008),
)


def estimate(job: Job, mbit: float, drift: float, workers: int = 4) -> tuple[int, float]:
    """Return H and the speed-up at equal loss. Workers that would make the model worse are spares."""
    rounds, size, bytes_per_s = RoundsSpec(), round(job.millions * 1e6), mbit * 1e6 / 8
    link_s, step_s = encoded_bytes("int4", size) / bytes_per_s, job.step_s / workers
    fragment = typical_fragment(size, rounds.fragments, job.rank)
    merge_s = merge_seconds(fragment, MergeRules("lift", truncated=True), workers)
    needed_s = short_interval.cycle_s(rounds, link_s / rounds.fragments, merge_s)
    factor = 1
    if larger_parts.reaches(tuning.BEGIN_LARGER_PARTS, workers, _h(step_s, needed_s), job.steps):
        factor = tuning.PART_GROWTH
    if link_s >= tuning.SLOW_LINK_S and workers > 1:
        fleet = larger_parts.EqualFleet(workers, max(1.0, needed_s / step_s), job.steps)
        if fleet.drifts(factor := max(factor, fleet.factor())):
            return estimate(job, mbit, drift, workers // 2)
    # Four workers with half of the batch each drift as two do.
    step_s, speeds = factor * step_s, [factor * division.discount(factor)] * (workers // factor)
    steps = _h(step_s, needed_s)
    # The first worker trains alone while it uploads the model, as far as the ranges reach that it may hold.
    alone_s, start_s = job.steps * job.step_s, job.weight_bytes * size / bytes_per_s
    ahead_s = MAX_HELD * max(1, job.steps // RANGES) * job.step_s
    if (rest_s := alone_s - min(start_s, ahead_s)) <= 0:
        return steps, alone_s / start_s
    together_s = rest_s / speedup(rest_s, speeds, steps * step_s, link_s, drift)
    return steps, alone_s / (JOINING_S + start_s + together_s)


def _h(step_s: float, needed_s: float) -> int:
    short = [steps for steps in tuning.SHORT_H_CHOICES if steps * step_s >= tuning.MIN_SYNC_PERIOD_S]
    return next(steps for steps in (*short, *tuning.H_CHOICES) if steps * step_s >= needed_s)


def _cell(job: Job, mbit: float) -> str:
    (steps, low), (_, high) = (estimate(job, mbit, drift) for drift in (tuning.CAUTIOUS_DRIFT, tuning.TYPICAL_DRIFT))
    gains = " to ".join(dict.fromkeys(f"{gain:.1f}" for gain in (low, high)))
    return f"H = {steps:,}: " + (f"{gains}×" if high >= 1.05 else "**no gain**")


def table() -> str:
    lines = [["job", "trained", "steps on one GPU", *(f"{mbit:,} Mbit/s" for mbit in LINKS)]]
    for job in JOBS:
        cells = [_cell(job, mbit) for mbit in LINKS]
        lines.append([job.name, f"{job.millions:,g}M", f"{job.steps:,} × {job.step_s:g} s", *cells])
    return markdown(lines)


if __name__ == "__main__":
    rewrite(PAGE, table(), "advice")
    sys.stdout.write(table() + "\n")
