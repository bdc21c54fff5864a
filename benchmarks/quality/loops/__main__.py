"""Measure unchanged loops alone and on two, four and eight workers, and write their table in ../README.md.

python -m benchmarks.quality.loops
python -m benchmarks.quality.loops --only sgd prodigy
"""

from __future__ import annotations

import argparse
import json
import math
import sys
from pathlib import Path
from statistics import fmean

import torch

from benchmarks.common.tables import markdown, rewrite
from benchmarks.quality.loops import scripts
from benchmarks.quality.loops.fleet import Outcome, alone, in_turn

PAGE = Path(__file__).parents[1] / "README.md"
RESULTS = Path(__file__).parents[3] / "docs/results/loops.json"
SEEDS = range(700, 705)
WORKERS = (2, 4, 8)
JOBS = {
    "sgd": ("CNN, SGD", scripts.PlainCNN()),
    "regression": ("regression, SGD", scripts.DeepRegression()),
    "normalized-cnn": ("CNN with BatchNorm, SGD", scripts.NormalizedCNN()),
    "normalized-regression": ("regression with BatchNorm, SGD", scripts.NormalizedRegression()),
    "adamw": ("next character, AdamW", scripts.NextCharacter()),
    "lora": ("diffusion LoRA, AdamW", scripts.DiffusionLoRA()),
    "prodigy": ("diffusion LoRA, Prodigy", scripts.ProdigyLoRA()),
    "transformer": ("transformer, AdamW", scripts.CausalTransformer()),
    "autoencoder": ("autoencoder, SGD", scripts.Autoencoder()),
}


def measure(script: scripts.Script) -> dict[int, list[Outcome]]:
    """Return each seed's outcome, by the number of workers."""
    outcomes = {1: [alone(script, seed) for seed in SEEDS]}
    for count in WORKERS:
        outcomes[count] = [in_turn(script, seed, [1] * count) for seed in SEEDS]
    return outcomes


def cells(outcomes: dict[int, list[Outcome]]) -> list[str]:
    def losses(count: int) -> list[float]:
        return [math.inf if math.isnan(one.loss) else one.loss for one in outcomes[count]]

    found = [f"{min(losses(1)):.3f}", f"{max(losses(1)):.3f}"]
    for count in WORKERS:
        remarks = [f"{100 * fmean(one.share for one in outcomes[count]):.0f} %"]
        if setbacks := sum(one.setbacks for one in outcomes[count]):
            remarks.append(f"setbacks: {setbacks}")
        if stopped := sum(one.has_diverged for one in outcomes[count]):
            remarks.append(f"stopped: {stopped}")
        found.append(f"{max(losses(count)):.3f} ({', '.join(remarks)})")
    return found


def table(records: list[dict]) -> str:
    lines = [["job", "best alone", "worst alone", *(f"worst on {count} workers" for count in WORKERS)]]
    for name, (label, _) in JOBS.items():
        outcomes: dict[int, list[Outcome]] = {}
        for record in records:
            if record["job"] == name:
                outcomes.setdefault(record["workers"], []).append(Outcome(**record["outcome"]))
        if outcomes:
            lines.append([label, *cells(outcomes)])
    return markdown(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=JOBS, default=list(JOBS), help="jobs to measure again")
    options = parser.parse_args()
    torch.set_num_threads(1)
    records = json.loads(RESULTS.read_text()) if RESULTS.exists() else []
    for name in options.only:
        label, script = JOBS[name]
        outcomes = measure(script)
        sys.stdout.write(f"{label}: {', '.join(cells(outcomes))}\n")
        records = [record for record in records if record["job"] != name]
        for count, runs in outcomes.items():
            for seed, outcome in zip(SEEDS, runs, strict=True):
                records.append({"job": name, "workers": count, "seed": seed, "outcome": outcome._asdict()})
        RESULTS.write_text("[\n" + ",\n".join(map(json.dumps, records)) + "\n]\n")
        rewrite(PAGE, table(records), "loops")


if __name__ == "__main__":
    main()
