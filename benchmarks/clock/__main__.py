"""Time whole jobs alone, under DDP and under `anabranch launch`, and rewrite their tables in the manual.

    python -m benchmarks.clock --data FOLDER
    python -m benchmarks.clock --data FOLDER --account
    python -m benchmarks.clock short-steps [--help]

The first command takes two hours. The second takes under five minutes, and only prints where a shorter job's time
goes, beside the previous release. Both need root for their network namespaces, and BANKING77 in the folder.
The third is `short_steps.py`, which needs no data.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import sys
from dataclasses import replace
from pathlib import Path

from benchmarks.clock import plan, releases, runs, tables
from benchmarks.clock.releases import ROOT
from benchmarks.clock.runs import Row, Setup
from benchmarks.common import machine
from benchmarks.common.tables import rewrite

RESULTS = ROOT / "docs" / "results" / "clock.json"
LAPTOP_RESULTS = RESULTS.with_name("laptop.json")
NOTES = Path(__file__).with_name("README.md")
JOB = "full"
REPETITIONS = 3
ACCOUNT_STEPS = 50


def measure(setup: Setup, earlier: Path, run: plan.Run) -> list[Row]:
    if run.method == "launch":
        return [runs.launch(setup, JOB, run.link, earlier if run.release else ROOT)]
    if run.method == "shorter":  # It is neither padded nor timed, and has a schedule to match its steps.
        shorter = replace(setup, steps=round(run.share * setup.steps), example_s=0.0)
        return [{"loss": runs.alone(shorter, JOB)["loss"]}]
    if run.method.startswith("ddp"):
        return runs.ddp(setup, JOB, run.link, run.method.partition(" ")[2], run.copies)
    return [runs.limit(setup, JOB) if run.method == "limit" else runs.alone(setup, JOB)]


def publish() -> None:
    """Rewrite the tables from the stored results of this benchmark and of `laptop.py`."""
    rows = json.loads(RESULTS.read_text())["rows"]
    from_laptop = json.loads(LAPTOP_RESULTS.read_text())["rows"]
    rewrite(ROOT / "docs/design/speed.md", tables.complete(rows), "clock")
    rewrite(NOTES, tables.account(rows), "account")
    rewrite(ROOT / "docs/design/speed.md", tables.from_laptop(from_laptop), "laptop")


def check_data(parser: argparse.ArgumentParser, folder: Path) -> None:
    for part in ("train", "test"):
        if not (file := folder / f"banking77_{part}.csv").is_file():
            parser.error(f"{file} is missing: --data must be a folder with BANKING77 (docs/design/quality.md)")


def _options(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, required=True, help="folder with the BANKING77 files")
    parser.add_argument("--account", action="store_true", help="only compare a short job with the previous release")
    parser.add_argument("--against", metavar="COMMIT", help="another commit than the previous release's last")
    parser.add_argument("--keep", type=Path, help="folder in which to keep the logs")
    options = parser.parse_args(arguments)
    check_data(parser, options.data)
    if os.geteuid() != 0 or not shutil.which("tc"):
        parser.error("rate-limited links need root and iproute2")
    return options


def main(arguments: list[str] | None = None) -> None:
    if arguments is None:
        arguments = sys.argv[1:]
    if arguments[:1] == ["short-steps"]:
        from benchmarks.clock import short_steps

        short_steps.main(arguments[1:])
        return
    options = _options(arguments)
    from benchmarks.clock import script

    script.download()  # The namespaces cannot reach the hub.
    releases.warm_up(ROOT)
    os.environ.update(OMP_NUM_THREADS="1", HF_HUB_OFFLINE="1", TOKENIZERS_PARALLELISM="false")
    against, setup = options.against or releases.previous(), Setup(options.data.absolute(), keep=options.keep)
    if options.account:
        setup, planned = replace(setup, steps=ACCOUNT_STEPS), plan.account(against)
    else:
        planned = plan.whole(against, REPETITIONS)
    results = {"processor": machine.processor(), "cores": machine.cores(), "commit": machine.commit()}
    rows: list[Row] = []
    with releases.checked_out(against) as earlier:
        for run in planned:
            for figures in measure(setup, earlier, run):
                rows.append(run._asdict() | figures)
                sys.stderr.write(json.dumps(rows[-1]) + "\n")
    if not options.account:
        results |= {"steps": setup.steps, "example_s": setup.example_s, "rows": rows}
        RESULTS.write_text(json.dumps(results, indent=1) + "\n")
        publish()
        sys.stdout.write(tables.complete(rows) + "\n\n")
    sys.stdout.write(tables.account(rows) + "\n")


if __name__ == "__main__":
    main()
