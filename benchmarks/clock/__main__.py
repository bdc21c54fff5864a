"""Time whole jobs alone, under DDP and under `anabranch launch`, and rewrite their tables in the manual.

    python -m benchmarks.clock --data FOLDER
    python -m benchmarks.clock --data FOLDER --methods launch --jobs full --links 20mbit --out rows.json
    python -m benchmarks.clock --data FOLDER --methods launch --update

The first command takes an hour. It needs root for its network namespaces, and BANKING77 in the folder.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import sys
from collections.abc import Iterator
from itertools import product
from pathlib import Path

from anabranch.merge.kernels import COMPILED_FROM, kernels_for
from benchmarks.clock import runs, tables
from benchmarks.clock.runs import FLEETS, SAME_MACHINE, Row, Setup
from benchmarks.common import machine
from benchmarks.common.tables import rewrite

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / "docs" / "results" / "clock.json"
CHOICES = {
    "methods": ("alone", "limit", "shorter", "launch", *tables.DDP),
    "jobs": tuple(tables.JOBS),
    "fleets": (*FLEETS, SAME_MACHINE),
    "links": ("1gbit", "100mbit", "20mbit"),
}


def measure(setup: Setup, methods: list[str], jobs: list[str], fleets: list[str], links: list[str]) -> Iterator[Row]:
    for method in methods:
        if method in ("alone", "limit"):
            yield from runs.alone(setup, jobs, method)
            continue
        if method == "shorter":
            yield from runs.shorter(setup, jobs)
            continue
        for job, fleet in product(jobs, fleets):
            if method == "launch":  # Only a large model on a slow link gains by sharing the host's machine.
                for link in links:
                    if fleet != SAME_MACHINE or (job == "full" and link != "1gbit"):
                        yield from runs.launch(setup, job, fleet, link)
            elif fleet != SAME_MACHINE:
                yield from runs.ddp(setup, job, fleet, method.partition(" ")[2], links)


def _identity(row: Row) -> tuple:
    return tuple(row.get(key) for key in ("job", "method", "fleet", "link", "share"))


def publish(results: dict) -> None:
    methods: dict[str, set[str]] = {}
    for row in (results | row for row in results["rows"]):
        methods.setdefault(f"{row['commit']} ({row['processor']}, {row['cores']} cores)", set()).add(row["method"])
    caption = "\n".join(f"Measured at {where}: {', '.join(sorted(names))}." for where, names in methods.items())
    rewrite(ROOT / "docs" / "speed.md", f"{tables.complete(results['rows'])}\n\n{caption}", "clock")
    rewrite(ROOT / "README.md", tables.headline(results["rows"]), "clock")


def _options(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, required=True, help="folder with the BANKING77 files")
    for name, choices in CHOICES.items():
        parser.add_argument(f"--{name}", nargs="+", choices=choices, default=list(choices))
    parser.add_argument("--steps", type=int, default=Setup.steps)
    parser.add_argument("--example-s", type=float, default=Setup.example_s, help="the fastest worker's pace")
    parser.add_argument("--out", type=Path, help="another JSON file; the manual stays as it is")
    parser.add_argument("--update", action="store_true", help="replace only the selected rows of the manual")
    parser.add_argument("--keep", type=Path, help="folder in which to keep the logs")
    options = parser.parse_args(arguments)
    for part in ("train", "test"):
        if not (file := options.data / f"banking77_{part}.csv").is_file():
            parser.error(f"{file} is missing: --data must be a folder with BANKING77 (docs/quality.md)")
    if os.geteuid() != 0 or not shutil.which("tc"):
        parser.error("rate-limited links need root and iproute2")
    usual = vars(parser.parse_args([f"--data={options.data}"]))
    free = {"keep", "update", *(CHOICES if options.update else ())}
    if options.out is None and any(value != usual[key] for key, value in vars(options).items() if key not in free):
        parser.error("the manual shows only whole benchmarks: pass --out FILE, or --update for a selection of rows")
    return options


def main(arguments: list[str] | None = None) -> None:
    options = _options(arguments)
    from benchmarks.clock import script

    script.download()  # The namespaces cannot reach the hub.
    kernels_for(COMPILED_FROM)  # An installation compiles them once.
    os.environ.update(OMP_NUM_THREADS="1", HF_HUB_OFFLINE="1", TOKENIZERS_PARALLELISM="false")
    setup = Setup(options.data.absolute(), options.steps, options.example_s, options.keep)
    where = {"processor": machine.processor(), "cores": machine.cores(), "commit": machine.commit()}
    results = {**where, "steps": setup.steps, "example_s": setup.example_s, "rows": []}
    if options.update:
        results = json.loads(RESULTS.read_text())
    for row in measure(setup, *(getattr(options, name) for name in CHOICES)):
        results["rows"] = list({_identity(one): one for one in (*results["rows"], row | where)}.values())
        sys.stderr.write(json.dumps(row) + "\n")
        (options.out or RESULTS).write_text(json.dumps(results, indent=1) + "\n")
    if options.out is None:
        publish(results)
    sys.stdout.write(tables.complete(results["rows"]) + "\n")


if __name__ == "__main__":
    main()
