"""Measure H and the speed of real processes with the tensors and step times of GPU jobs, and update README.md.

    python -m benchmarks.clock.paced [CASE ...]

Each case takes up to five minutes. The rate-limited links need root and iproute2.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import sys
import time
from collections.abc import Collection, Sequence
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from anabranch.merge.kernels import COMPILED_FROM, kernels_for
from anabranch.spec import RoundsSpec
from benchmarks.clock.runs import Row, Scripts, Setup, scripts
from benchmarks.common import live, machine
from benchmarks.common.hosts import linked_hosts
from benchmarks.common.tables import markdown, rewrite

DOCS = Path(__file__).parents[2] / "docs"
RESULTS = DOCS / "results" / "paced.json"


class Case(NamedTuple):
    label: str
    job: str
    steps: int
    batch: int
    step_s: float  # on one machine
    workers: int
    mbit: int


CASES = {
    "adapters": Case("Llama 3.1 8B adapters", "adapters", 60, 4, 14.0, 4, 100),
    "fast": Case("character GPT", "gpt", 5000, 64, 0.036, 2, 100),
}


def measure(case: Case, keep: Path | None = None) -> Row:
    setup = Setup(None, case.steps, case.step_s / case.batch, keep, "benchmarks.clock.paced_script")
    with (
        linked_hosts(f"{case.mbit}mbit", case.workers) as hosts,
        live.run_with({}, "--host", hosts[0].address, "--stay", prefix=hosts[0].prefix) as host,
        scripts(setup, f"{case.job} {case.mbit}") as run,
    ):
        for worker in hosts[1:]:
            run.start(case.job, case.batch, prefix=worker.prefix, url=host.url)
        run.go()
        try:
            results = run.results()
        finally:
            shutil.copy(host.directory / "log", run.folder / "host.log")
            shutil.copy(host.directory / "run" / "tape.jsonl", run.folder)
        if len({one["weights"] for one in results}) > 1:
            raise RuntimeError("the workers ended with different weights")
        return {
            **case._asdict(), **_steady(run, host), "seconds": max(one["seconds"] for one in results),
            "events": [event["reason"] for kind in ("set", "spares") for event in host.tape(kind)],
            "commit": machine.commit(), "processor": machine.processor(),
        }  # fmt: skip


def _steady(run: Scripts, host: live.Live) -> Row:
    """Measure from the first merge of all workers until one of them waits for the final model."""
    logs = [[line.split() for line in file.read_text().splitlines()[:-1]] for file in run.folder.glob("*.steps")]
    offset = time.time() - time.monotonic()
    merged = [(event["time"] - offset, len(event["weights"])) for event in host.tape("merged")]
    began, ended = next(at for at, count in merged if count == len(logs)), min(float(log[-1][0]) for log in logs)
    shares, steps_per_s = [], []
    for log in logs:
        ends, sizes = zip(*((float(at), int(size)) for at, size in log if began <= float(at) <= ended), strict=True)
        shares.append(run.setup.example_s * sum(sizes[1:]) / (ends[-1] - ends[0]))
        steps_per_s.append((len(ends) - 1) / (ends[-1] - ends[0]))
    merges = [count for at, count in merged if began <= at <= ended]
    return {
        "interval": fmean(steps_per_s) * (ended - began) * RoundsSpec().fragments / len(merges),
        "per_merge": fmean(merges),
        "speed": fmean(shares),
    }


def table(rows: dict[str, Row]) -> str:
    lines = [["tensors", "steps alone", "workers", "Mbit/s", "measured H", "updates per merge", "speed", "sooner by"]]
    for row in rows.values():
        given = [f"{row['steps']:,} × {row['step_s']:g} s", str(row["workers"]), str(row["mbit"])]
        found = [f"{row['interval']:.1f}", f"{row['per_merge']:.2f}", f"{row['speed']:.3f}"]
        lines.append([row["label"], *given, *found, f"{row['steps'] * row['step_s'] / row['seconds']:.2f}×"])
    return markdown(lines)


def prepare(
    parser: argparse.ArgumentParser, cases: Collection[str], arguments: Sequence[str] | None = None
) -> argparse.Namespace:
    """Read the options of a benchmark with named cases on rate-limited links, and get ready to time it."""
    parser.add_argument("cases", nargs="*", default=list(cases), help=", ".join(cases))
    parser.add_argument("--keep", type=Path, help="folder in which to keep the logs")
    options = parser.parse_args(arguments)
    if unknown := set(options.cases).difference(cases):
        parser.error(f"unknown case {min(unknown)}: choose from {', '.join(cases)}")
    if os.geteuid() != 0 or not shutil.which("tc"):
        parser.error("rate-limited links need root and iproute2")
    kernels_for(COMPILED_FROM)  # An installation compiles them once.
    os.environ.update(OMP_NUM_THREADS="1")
    return options


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options = prepare(parser, CASES)
    rows = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    for name in options.cases:
        rows[name] = measure(CASES[name], options.keep)
        RESULTS.write_text(json.dumps(rows, indent=1) + "\n")
    rewrite(Path(__file__).with_name("README.md"), table(rows), "paced")
    sys.stdout.write(table(rows) + "\n")


if __name__ == "__main__":
    main()
