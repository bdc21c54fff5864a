"""Time jobs of real size alone, under `anabranch launch --on` and under DDP.

    python -m benchmarks.full_size all --data FOLDER
    python -m benchmarks.full_size launch resnet --mbit 100 --workers 4
    python -m benchmarks.full_size report

`all` takes many hours. `launch`, `alone` and `ddp` measure single rows, and `seeds` trains five seeds alone without
padding. Whatever the file of results has already is skipped. Several of these commands may run at the same time.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import shlex
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks.common.checkout import ROOT, warm_up
from benchmarks.common.tables import rewrite
from benchmarks.full_size import baselines, fleet, launched, report, results, trl_job
from benchmarks.full_size.cases import COMPRESSIONS, LAPTOP_MBIT, SEEDS, Case, Folders, stretch_of, whole_plan
from benchmarks.full_size.script.jobs import JOBS

RESULTS = ROOT / "docs/results/full_size.jsonl"
SPEED_PAGE = ROOT / "docs/design/speed.md"
README = ROOT / "README.md"
FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")
_METHODS = {"launch": launched.measure, "alone": baselines.alone, "unpadded": baselines.alone, "ddp": baselines.ddp}


def _positive(text: str) -> float:
    if not float(text) > 0:
        raise argparse.ArgumentTypeError(f"{text} is not above 0")
    return float(text)


def _count(text: str) -> int:
    _positive(text)
    return int(text)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("command", choices=("all", "launch", "alone", "seeds", "ddp", "report"))
    add("jobs", nargs="*", metavar="JOB", help=", ".join(JOBS))
    add("--results", type=Path, default=RESULTS, help="the file to which the rows are appended")
    add("--logs", type=Path, help="a folder that gets one for each run (default: a temporary one)")
    add("--data", type=Path, help="the folder with GSM8K, or with BANKING77 for the jobs of BERT")
    add("--fashion-mnist", type=Path, default=FASHION_MNIST, help="the folder of Debian's dataset-fashion-mnist")
    add("--again", action="store_true", help="also measure what the file has already")
    add = parser.add_argument_group("single rows").add_argument
    add("--mbit", type=_count, nargs="+", default=[100], help="each machine's link, before scaling")
    add("--workers", type=_count, nargs="+", default=[2])
    add("--speeds", type=_positive, nargs="+", help="one for each worker, as in `1 0.5`, instead of --workers")
    add("--seed", type=int, nargs="+", help="default: 1, or 1 to 5 for `seeds`")
    add("--epochs", type=_count, help="default: as many as take ten minutes alone")
    add("--stretch", type=_positive, help="slow the steps and the links by this factor, to spare the cores")
    add("--laptop-mbit", type=_count, default=LAPTOP_MBIT, help="the link of the machine that launches")
    add("--launch", default="", metavar="OPTIONS", help="more options of the launcher, as in --launch='--loss mean'")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting of the host; may be repeated")
    add("--kill", type=_count, default=0, metavar="EPOCH", help="kill a worker in the pause after this epoch")
    return parser


def _chosen_cases(options: argparse.Namespace, job: str) -> Iterator[Case]:
    epochs = options.epochs or JOBS[job].epochs
    if options.command == "seeds":
        yield from (Case("unpadded", job, epochs, seed) for seed in options.seed or SEEDS)
        return
    seeds = options.seed or [1]
    if options.command == "alone":
        yield from (Case("alone", job, epochs, seed, stretch=options.stretch or 1.0) for seed in seeds)
        return
    fleets = [tuple(options.speeds)] if options.speeds else [(1.0,) * count for count in options.workers]
    extras = {}
    if options.command == "launch":
        extras = {
            "laptop_mbit": options.laptop_mbit,
            "options": tuple(shlex.split(options.launch)),
            "settings": tuple(options.set),
            "kill_in_epoch": options.kill,
        }
    for seed, mbit, speeds in itertools.product(seeds, options.mbit, fleets):
        stretch = options.stretch or stretch_of(job, mbit, len(speeds))
        for compression in COMPRESSIONS if options.command == "ddp" else [""]:
            yield Case(options.command, job, epochs, seed, mbit, speeds, stretch, compression=compression, **extras)


def _cases(parser: argparse.ArgumentParser, options: argparse.Namespace) -> list[Case]:
    if unknown := set(options.jobs) - set(JOBS):
        parser.error(f"there is no job {min(unknown)}: choose from {', '.join(JOBS)}")
    if options.command == "all":
        return [case for case in whole_plan() if case.job in (options.jobs or JOBS)]
    if not options.jobs:
        parser.error(f"name at least one job: {', '.join(JOBS)}")
    return [case for job in options.jobs for case in _chosen_cases(options, job)]


def _problem(case: Case, options: argparse.Namespace) -> str:
    job = case.definition
    if job.model == "small-bert" and not (options.data and (options.data / "banking77_train.csv").is_file()):
        return "--data must be a folder with BANKING77 (docs/design/quality.md)"
    if job.model == "smollm2" and not (options.data and (options.data / "gsm8k_train.jsonl").is_file()):
        return "--data must be a folder with GSM8K (docs/design/quality.md)"
    if job.model == "small-resnet" and not (options.fashion_mnist / "train-images-idx3-ubyte.gz").is_file():
        return f"{options.fashion_mnist} lacks Fashion-MNIST: install dataset-fashion-mnist, or give --fashion-mnist"
    if case.method == "unpadded" and not job.learns:
        return f"{case.job} learns nothing, so its seeds have no accuracy"
    if case.kill_in_epoch and (job.script != "loop" or not job.saves_each_epoch or case.workers < 2):
        return "--kill needs two workers or more, and a loop that pauses in each epoch"
    if case.kill_in_epoch > case.epochs:
        return f"--kill {case.kill_in_epoch}: the job has only {case.epochs} epochs"
    if case.method in ("launch", "ddp") and (os.geteuid() != 0 or not all(map(shutil.which, fleet.PROGRAMS))):
        return f"the machines need root and these programs: {', '.join(fleet.PROGRAMS)}"
    return ""


def _measure(case: Case, options: argparse.Namespace) -> results.Row:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        parent = (options.logs or folder).absolute()
        parent.mkdir(parents=True, exist_ok=True)
        logs = Path(tempfile.mkdtemp(prefix=f"{case.method}-{case.job}-{case.mbit}x{case.workers}-", dir=parent))
        folders = Folders(options.data and options.data.absolute(), options.fashion_mnist.absolute(), logs)
        measured = _METHODS[case.method](case, folders, folder)
        if options.logs:
            measured["logs"] = logs.name
        if "error" in measured:
            for log in logs.glob("*.log"):
                sys.stderr.write(f"{log.name} ends with:\n{log.read_text()[-2000:]}\n")
    return results.row_for(case, measured)


def _compare_models(path: Path) -> None:
    """Compare each launch of `trl sft` with the seeds alone, as soon as the file of results has all of them."""
    rows = results.latest(row for row in results.read(path) if "sketch" in row)
    for case, row in rows.items():
        name = case.definition.seeds_of or case.job
        alone = [rows.get(Case("unpadded", name, case.epochs, seed)) for seed in SEEDS]
        if case.method == "launch" and "misses" not in row and all(alone):
            results.append(path, row | trl_job.compare(row, alone))


def main(arguments: Sequence[str] | None = None) -> int:
    parser = _parser()
    options = parser.parse_args(arguments)
    cases = [] if options.command == "report" else _cases(parser, options)
    for case in cases:
        if problem := _problem(case, options):
            parser.error(problem)
    os.environ["OMP_NUM_THREADS"] = "1"
    results.commit()  # It is noted before anything can change it.
    if any(case.method == "launch" for case in cases):
        warm_up(ROOT)
    status = 0
    for case in cases:
        if options.again or not results.is_measured(case, results.read(options.results)):
            row = _measure(case, options)
            results.append(options.results, row)
            sys.stderr.write(json.dumps({key: row[key] for key in row if key != "sketch"}) + "\n")
            status = max(status, int("error" in row))
    _compare_models(options.results)
    if options.command in ("all", "launch", "report"):
        rows = results.read(options.results)
        if options.command == "launch":
            rows = [row for row in rows if row["case"]["method"] != "launch" or results.case_of(row) in cases]
        sys.stdout.write(report.tables(rows) + "\n")
    if options.command in ("all", "report") and options.results == RESULTS:
        rewrite(README, report.examples(results.read(RESULTS)), "full size")
        rewrite(SPEED_PAGE, report.headline(results.read(RESULTS)), "full size")
        rewrite(SPEED_PAGE, report.hosts(results.read(RESULTS)), "hosts")
    return status


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # The namespaces must be removed.
    sys.exit(main())
