"""Time GRPO and a job with long evaluations on four workers and alone, and update docs/design/speed.md.

    python -m benchmarks.clock.other_jobs --data FOLDER [CASE ...]

Each case takes eleven minutes. The rate-limited links need root and iproute2.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import sys
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from benchmarks.clock.paced import prepare
from benchmarks.clock.runs import BATCH, PATIENCE_S, Row, Scripts, Setup, scripts
from benchmarks.common import live, machine
from benchmarks.common.hosts import linked_hosts
from benchmarks.common.tables import markdown, rewrite

DOCS = Path(__file__).parents[2] / "docs"
RESULTS = DOCS / "results" / "other_jobs.json"
WORKERS, LINK = 4, "100mbit"


class Case(NamedTuple):
    label: str
    job: str
    setup: Setup
    measure: str
    other_seeds: tuple[int, ...] = ()  # that run alone without padding


CASES = {
    "grpo": Case("GRPO", "grpo", Setup(None, 60, 0.3, script="benchmarks.clock.grpo_script"), "reward", (2, 3)),
    "evaluation": Case("evaluation", "lora", Setup(None, 200, script="benchmarks.clock.evaluating_script"), "loss"),
}


def measure(case: Case) -> Row:
    """The run alone mostly sleeps, so the launched ones take place beside it."""
    with scripts(case.setup, f"{case.job} alone") as run:
        run.start(case.job, BATCH, 1.0, "--score")
        run.go()
        row = {"launched": launch(case, kills=False), "killed": launch(case, kills=True), "other_seeds": []}
        for seed in case.other_seeds:
            with scripts(replace(case.setup, example_s=0.0), f"{case.job} seed {seed}") as other:
                other.start(case.job, BATCH, 1.0, "--score", f"--seed={seed}")
                other.go()
                row["other_seeds"].append(other.results()[0][case.measure])
        [row["alone"]] = run.results()
    return row | {"commit": machine.commit(), "processor": machine.processor()}


def launch(case: Case, *, kills: bool) -> Row:
    with (
        linked_hosts(LINK, WORKERS) as hosts,
        live.run_with({}, "--host", hosts[0].address, "--stay", prefix=hosts[0].prefix) as host,
        scripts(case.setup, f"{case.job} {'killed' if kills else 'launched'}") as run,
    ):
        for number, worker in enumerate(hosts[1:]):
            run.start(case.job, BATCH, 1.0, *["--score"] * (number == 0), prefix=worker.prefix, url=host.url)
        run.go()
        try:
            if kills:
                _kill_last(run, case)
            results = run.results()
        finally:
            shutil.copy(host.directory / "log", run.folder / "host.log")
    if len({one.pop("weights") for one in results}) > 1:
        raise RuntimeError("the workers ended with different weights")
    return results[0] | {"seconds": max(one["seconds"] for one in results)}


def _kill_last(run: Scripts, case: Case) -> None:
    """Kill it halfway, and within an evaluation if the job has one there."""
    own, half = run.folder / str(WORKERS - 1), case.setup.steps // 2
    if case.job == "grpo":
        run.await_steps(half, WORKERS)
    else:
        live.until(Path(f"{own}.{half}.pt").exists, "the evaluation", PATIENCE_S, run.processes)
    os.kill(int(own.with_suffix(".ready").read_text()), signal.SIGKILL)
    live.end([run.processes.pop()])


def table(rows: dict[str, Row]) -> str:
    lines = [["job", "run", "seconds", "sooner by", "held-out result"]]
    for name, row in rows.items():
        case = CASES[name]
        for key, label in (("alone", "alone"), ("launched", "four workers"), ("killed", "four, one killed halfway")):
            values = [row[key][case.measure], *row["other_seeds"] * (key == "alone")]
            result = f"{case.measure} {', '.join(f'{one:.3g}' for one in values)}"
            sooner = row["alone"]["seconds"] / row[key]["seconds"]
            lines.append([case.label, label, f"{row[key]['seconds']:.0f}", f"{sooner:.2f}×", result])
    return markdown(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, required=True, help="folder with BANKING77 and GSM8K")
    options = prepare(parser, CASES)
    download()
    os.environ.update(HF_HUB_OFFLINE="1")  # The workers' links lead only to the host.
    rows = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    for name in options.cases:
        setup = replace(CASES[name].setup, data=options.data.resolve(), keep=options.keep)
        rows[name] = measure(CASES[name]._replace(setup=setup))
        RESULTS.write_text(json.dumps(rows, indent=1) + "\n")
    rewrite(DOCS / "design/speed.md", table(rows), "other_jobs")
    sys.stdout.write(table(rows) + "\n")


def download() -> None:
    from benchmarks.clock import grpo_script, script

    script.download()
    script.download(grpo_script.MODEL)


if __name__ == "__main__":
    main()
