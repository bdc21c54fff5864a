"""Compares `launch --estimate` with the measured launches: `python -m benchmarks.full_size.estimates [JOB ...]`.

Each named job gets a brief run, without stretching, whose profile is stored. The planner then predicts every launch
of the stored jobs, on links that are scaled as the launch's were.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from anabranch._util.loops import run_async
from anabranch.commands.estimate import forecast
from anabranch.commands.estimate.measuring import BriefMeasurement
from anabranch.commands.estimate.profile import ScriptProfile
from benchmarks.common import machine
from benchmarks.common.checkout import ROOT
from benchmarks.full_size import project, results
from benchmarks.full_size.__main__ import FASHION_MNIST
from benchmarks.full_size.cases import Case, Folders
from benchmarks.full_size.report import _baselines, _seconds_alone
from benchmarks.full_size.results import Row
from benchmarks.full_size.script.jobs import JOBS
from benchmarks.full_size.script.reports import GO

PROFILES = ROOT / "docs/results/estimates.json"
LAUNCHES = ROOT / "docs/results/full_size.jsonl"
TOLERANCE = 0.15


def key_of(job: str, speed: float) -> str:
    return f"{job} at speed {speed:g}"


def measure(job: str, speed: float, data: Path | None) -> Row:
    case = Case("launch", job, JOBS[job].epochs, speeds=(speed,))
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        folders = Folders(data and data.absolute(), FASHION_MNIST, folder)
        [machine_name] = project.write(folder, case, folders)
        (folder / "reports" / GO).touch()
        program, *arguments = project.command(case, folders, folder / "reports")
        command = ["--", str(folder / "env/bin" / program), *arguments]
        os.environ.update(MACHINE_NAME=machine_name, OMP_NUM_THREADS="1", HF_HUB_OFFLINE="1", PYTHONPATH=str(ROOT))
        with contextlib.chdir(folder / "project"):
            profile = run_async(BriefMeasurement(command, print).run())
    if isinstance(profile, int):
        raise SystemExit(profile)
    return {"processor": machine.processor(), "profile": profile.model_dump(mode="json")}


def comparison(stored: Mapping[str, Row], rows: Sequence[Row]) -> Iterator[str]:
    yield "| job | Mbit/s | speeds | launched at | measured | estimated | error |"
    yield "| --- | --: | --- | --- | --: | --: | --: |"
    launches = {}
    for row in rows:
        case = results.case_of(row)
        is_plain = case.epochs == case.definition.epochs and not (case.options or case.settings or case.kill_in_epoch)
        if case.method == "launch" and is_plain and "seconds" in row:
            launches[case.job, case.mbit, case.speeds] = row
    for (job, mbit, speeds), row in sorted(launches.items()):
        keys = [key_of(job, speed) for speed in speeds]
        if not stored.keys() >= set(keys):
            continue
        profiles = [ScriptProfile.model_validate(stored[key]["profile"]) for key in keys]
        estimated = forecast.predict(forecast.on_equal_links(profiles, mbit / JOBS[job].scale)).speedup
        measured = _seconds_alone(results.case_of(row), _baselines(rows, row))[0] / row["seconds"]
        error = estimated / measured - 1
        shown = f"{error:+.0%}" if abs(error) <= TOLERANCE else f"**{error:+.0%}**"
        fleet = ", ".join(f"{speed:g}" for speed in speeds)
        yield f"| `{job}` | {mbit:,} | {fleet} | {row['commit']} | {measured:.2f}× | {estimated:.2f}× | {shown} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("jobs", nargs="*", help=f"to measure anew, of {', '.join(JOBS)}")
    parser.add_argument("--speeds", type=float, nargs="+", default=[1.0])
    parser.add_argument("--data", type=Path, help="the folder with GSM8K and BANKING77")
    parser.add_argument("--results", type=Path, default=LAUNCHES, help="the measured launches")
    options = parser.parse_args()
    stored = json.loads(PROFILES.read_text()) if PROFILES.exists() else {}
    for job in options.jobs:
        for speed in options.speeds:
            stored[key_of(job, speed)] = measure(job, speed, options.data)
            PROFILES.write_text(json.dumps(stored, sort_keys=True) + "\n")
    sys.stdout.writelines(f"{line}\n" for line in comparison(stored, results.read(options.results)))


if __name__ == "__main__":
    main()
