"""Train long loops with late and quantized updates as the planner chooses, and write their table in the manual.

python -m benchmarks.quality.loops.long_runs
python -m benchmarks.quality.loops.long_runs --only recommender --seeds 801
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Iterator
from statistics import fmean

import torch

from benchmarks.common.tables import markdown, rewrite
from benchmarks.quality.loops import scripts
from benchmarks.quality.loops.__main__ import PAGE
from benchmarks.quality.loops.fleet import alone
from benchmarks.quality.loops.planned import PlannedOutcome, as_planned

RESULTS = PAGE.parents[2] / "docs/results/long_runs.json"
STEPS = 4000
SEEDS = (800,)
INTERVALS = (8, 32, 128)
BASELINE = "alone, ¾ of the steps"
JOBS = {
    "regression": ("regression, SGD", scripts.DeepRegression),
    "autoencoder": ("autoencoder, SGD", scripts.Autoencoder),
    "transformer": ("transformer, AdamW", scripts.CausalTransformer),
    "recommender": ("recommender, AdamW", scripts.Recommender),
    "tabular": ("tabular classifier, SGD", scripts.TabularClassifier),
}


def measure(script: scripts.Script, seed: int) -> Iterator[tuple[str, PlannedOutcome]]:
    script.steps = STEPS * 3 // 4
    yield BASELINE, PlannedOutcome(alone(script, seed).loss)
    script.steps = STEPS
    for inner_steps in INTERVALS:
        outcome = as_planned(script, seed, inner_steps)
        yield f"H = {inner_steps}", outcome
        # The length changes nothing for frequent merges, or if one worker trains even so.
        if inner_steps > min(INTERVALS) and round(outcome.workers) > 1:
            yield f"H = {inner_steps}, unknown length", as_planned(script, seed, inner_steps, knows_length=False)


def _lines(label: str, records: list[dict]) -> Iterator[list[str]]:
    limits = {one["seed"]: one["loss"] for one in records if one["run"] == BASELINE}
    for run in dict.fromkeys(one["run"] for one in records):
        found = sorted((one for one in records if one["run"] == run), key=lambda one: one["seed"])
        losses = ", ".join(_loss(one["loss"], limits[one["seed"]]) for one in found)
        workers, speedup, unconstrained = (fmean(one[key] for one in found) for key in PlannedOutcome._fields[1:])
        if run == BASELINE:
            yield [label, run, losses, "", "", ""]
        else:
            yield ["", run, losses, f"{workers:.1f}", f"{speedup:.2f}×", f"{unconstrained:.2f}×"]


def _loss(loss: float, limit: float) -> str:
    return f"{loss:.4f}" if loss <= limit else f"**{loss:.4f}**"


def table(records: list[dict]) -> str:
    lines = [["job", "run", "loss of each seed", "workers", "speed-up", "without the constraint"]]
    for name, (label, _) in JOBS.items():
        lines += _lines(label, [one for one in records if one["job"] == name])
    return markdown(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=JOBS, default=list(JOBS), help="jobs to measure again")
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    options = parser.parse_args()
    torch.set_num_threads(1)
    records = json.loads(RESULTS.read_text()) if RESULTS.exists() else []
    for seed in options.seeds:
        for name in options.only:
            records = [one for one in records if (one["job"], one["seed"]) != (name, seed)]
            for run, outcome in measure(JOBS[name][1](), seed):
                records.append({"job": name, "seed": seed, "run": run, **outcome._asdict()})
                sys.stderr.write(json.dumps(records[-1]) + "\n")
            RESULTS.write_text("[\n" + ",\n".join(map(json.dumps, records)) + "\n]\n")
            rewrite(PAGE, table(records), "long runs")


if __name__ == "__main__":
    main()
