"""Compare shared fine-tunings with five runs alone. The status is 1 if any figure lies outside its tolerance.

    python -m benchmarks.quality.same_model --data FOLDER
    python -m benchmarks.quality.same_model --data FOLDER --lockstep bf16 int8 int4
    python -m benchmarks.quality.same_model --only rare-class --fleets 4 --seeds 7 --launch .

Simulated runs with the default seeds replace their records, and the tables of docs/design/quality.md.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
from collections.abc import Iterator
from itertools import product
from pathlib import Path

import torch

from benchmarks.common.tables import rewrite
from benchmarks.quality.definition import Record
from benchmarks.quality.same_model import comparison, report, runs
from benchmarks.quality.same_model.launch import ROOT, launch
from benchmarks.quality.same_model.lockstep import CODECS
from benchmarks.quality.workloads import Folders

MANUAL = ROOT / "docs/design/quality.md"
PAGES = {"same model": MANUAL, "lockstep": MANUAL, "misses": ROOT / "benchmarks/quality/README.md"}
RESULTS = ROOT / "docs/results/same_model.json"
LOCKSTEP_RESULTS = RESULTS.with_name("same_model_in_lockstep.json")


def measure(name: str, job: runs.Job, options: argparse.Namespace) -> Iterator[Record]:
    alone = runs.alone(job)
    tolerances = comparison.tolerances_of(alone)
    for fleet, seed, package in product(options.fleets, options.seeds, options.launch or [None]):
        if package is None:
            model, record = runs.simulated(job, seed, runs.FLEETS[fleet])
        else:
            model = launch(job, seed, runs.FLEETS[fleet], package)
            record = {"package": str(package)}
        figures = comparison.figures_of(job.result(model), alone)
        yield {"job": name, "fleet": fleet, "seed": seed, **record, **_rounded(figures, tolerances)}


def measure_lockstep(name: str, job: runs.Job, options: argparse.Namespace) -> Iterator[Record]:
    """Compare each run with the one alone that has its seed. One worker exchanges nothing, so it is left out."""
    if name in runs.WITHOUT_LOCKSTEP:
        return
    fleets = [fleet for fleet in options.fleets if len(runs.FLEETS[fleet]) > 1]
    usual = comparison.tolerances_of(runs.alone(job))
    for seed, own in zip(options.seeds, runs.alone(job, options.seeds), strict=True):
        tolerances = comparison.centered_on(own, usual)
        for fleet, codec in product(fleets, options.lockstep):
            figures = comparison.figures_of(runs.in_lockstep(job, seed, runs.FLEETS[fleet], codec), [own])
            yield {"job": name, "fleet": fleet, "seed": seed, "codec": codec, **_rounded(figures, tolerances)}


def _rounded(figures: comparison.Figures, tolerances: comparison.Tolerances) -> Record:
    return {
        "figures": {key: round(value, 5) for key, value in figures.items()},
        "tolerances": {key: [round(end, 5) for end in ends] for key, ends in tolerances.items()},
    }


def store(record: Record, *, is_lockstep: bool) -> None:
    path = LOCKSTEP_RESULTS if is_lockstep else RESULTS
    earlier = json.loads(path.read_text()) if path.exists() else []
    by_run = {(one["job"], one["fleet"], one["seed"], one.get("codec", "")): one for one in [*earlier, record]}
    records = [by_run[key] for key in sorted(by_run)]
    path.write_text("[\n" + ",\n".join(map(json.dumps, records)) + "\n]\n")
    for name, table in (report.lockstep_tables if is_lockstep else report.tables)(records).items():
        rewrite(PAGES[name], table, name)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=Folders.data, help="folder with BANKING77 and GSM8K")
    parser.add_argument("--only", nargs="+", choices=runs.JOBS, default=list(runs.JOBS))
    parser.add_argument("--fleets", nargs="+", choices=runs.FLEETS, default=list(runs.FLEETS))
    parser.add_argument("--seeds", nargs="+", type=int, default=runs.SEEDS)
    way = parser.add_mutually_exclusive_group()
    way.add_argument("--lockstep", nargs="+", choices=CODECS, help="simulate lockstep with these codecs")
    way.add_argument("--launch", nargs="+", type=Path, help="checkouts with which to launch the real Trainer")
    options = parser.parse_args()
    if options.launch and set(options.only) & set(runs.WITHOUT_TRAINER):
        parser.error(f"--launch cannot train {' or '.join(runs.WITHOUT_TRAINER)}: choose other jobs with --only")
    jobs = {name: runs.JOBS[name](Folders(options.data.expanduser())) for name in options.only}
    needed = [path for job in jobs.values() for path in job.files]
    for path in [*needed, *(package / "anabranch" for package in options.launch or ())]:
        if not path.exists():
            parser.error(f"{path} is missing: see the method in docs/design/quality.md")
    torch.set_num_threads(1)
    os.environ.update(OMP_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false")
    os.environ.update(HF_HUB_DISABLE_PROGRESS_BARS="1", TRANSFORMERS_VERBOSITY="error")
    has_missed = False
    for name, job in jobs.items():
        for record in (measure_lockstep if options.lockstep else measure)(name, job, options):
            missed = comparison.misses(record["figures"], record["tolerances"])
            has_missed |= bool(missed)
            sys.stdout.write(json.dumps(record | {"misses": missed}) + "\n")
            sys.stdout.flush()
            if not options.launch and record["seed"] in runs.SEEDS:
                store(record, is_lockstep=bool(options.lockstep))
    return int(has_missed)


if __name__ == "__main__":
    sys.exit(main())
