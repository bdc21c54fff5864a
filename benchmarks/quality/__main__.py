"""Run the trials that docs/results/quality.jsonl lacks, and write the tables of README.md.

    python -m benchmarks.quality --data FOLDER
    python -m benchmarks.quality --only skew poisoning
    python -m benchmarks.quality --try '{"workload": "cnn", "speeds": [1, 1], "settings": {"merge.matrix": "radial"}}'

A record from other merge or scheduling code counts as missing.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
from pathlib import Path

from anabranch.errors import SpecError
from benchmarks.common.tables import rewrite
from benchmarks.quality import results
from benchmarks.quality.definition import Trial
from benchmarks.quality.recipes import RECIPES
from benchmarks.quality.studies import PUBLISHED, STUDIES
from benchmarks.quality.trials import METHODS, measure
from benchmarks.quality.workloads import WORKLOADS, Folders

RESULTS = Path(__file__).parents[2] / "docs/results/quality.jsonl"
NOTES = Path(__file__).with_name("README.md")


def parse_trial(text: str) -> Trial:
    try:
        trial = Trial(**json.loads(text))
        _ = trial.spec
    except (ValueError, TypeError, SpecError) as error:
        raise argparse.ArgumentTypeError(f"expected a JSON object with fields of Trial: {error}") from None
    for value, allowed in ((trial.workload, WORKLOADS | RECIPES), (trial.method, METHODS)):
        if value not in allowed:
            raise argparse.ArgumentTypeError(f"{value!r} is not one of {', '.join(allowed)}")
    return trial


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=Folders.data, help="folder with BANKING77 and GSM8K")
    parser.add_argument(
        "--fashion-mnist", type=Path, default=Folders.fashion_mnist, help="folder with its four files"
    )
    parser.add_argument("--only", nargs="+", choices=STUDIES, default=PUBLISHED, help="tables to complete")
    parser.add_argument("--try", dest="tried", type=parse_trial, metavar="JSON", help="print one trial, keep nothing")
    parser.add_argument("--processes", type=int, default=2, help="trials at a time")
    options = parser.parse_args()
    os.environ.update(OMP_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false")
    os.environ.update(HF_HUB_DISABLE_PROGRESS_BARS="1", TRANSFORMERS_VERBOSITY="error")
    folders = Folders(options.data.expanduser(), options.fashion_mnist.expanduser())
    if options.tried:
        sys.stdout.write(json.dumps(measure(options.tried, folders)) + "\n")
        return
    trials = [trial for name in options.only for trial in STUDIES[name].trials()]
    results.complete(trials, RESULTS, folders, options.processes)
    records = results.read(RESULTS)
    for name in options.only:
        table = STUDIES[name].table(records)
        if name in PUBLISHED:
            rewrite(NOTES, table, name)
        sys.stdout.write(f"\n{name}\n{table}\n")


if __name__ == "__main__":
    main()
