"""Time an unchanged DataLoader loop with short steps alone, under `anabranch launch --loss mean` and under DDP.

    python -m benchmarks.clock.short_steps [CASE ...] [--seconds 480]

All cases take a quarter of an hour, and then rewrite the table in docs/design/speed.md. The case `step` measures what
the front end adds to a step of a single worker. The rate-limited links need root and iproute2.
"""

from __future__ import annotations

import argparse
import json
import shutil
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import pairwise
from statistics import fmean, median
from typing import NamedTuple

from anabranch.spec import RoundsSpec
from benchmarks.clock import paced
from benchmarks.clock.runs import FIRST_STEPS, Row, Scripts, Setup, as_rank, scripts
from benchmarks.clock.short_steps_script import EPOCHS, TURNS
from benchmarks.common import live, machine
from benchmarks.common.hosts import Host, linked_hosts
from benchmarks.common.latency import delayed
from benchmarks.common.tables import markdown, rewrite

RESULTS = paced.DOCS / "results" / "short_steps.json"
PAGE = paced.DOCS / "design/speed.md"
SCRIPT = "benchmarks.clock.short_steps_script"
JOB = "detector"
BATCH = 64
STEP_S = 0.15
SECONDS = 480.0
LINK = "100mbit"
ROUND_TRIP_S = 0.02
DDP_STEPS = 4  # that are timed; the rest is extrapolated
ALONE_STEPS = EPOCHS * TURNS  # likewise

COST_STEPS = 4 * EPOCHS * TURNS
COST_STEP_S = 0.04
COST_WARM_UP = 2 * TURNS
RARELY = {"rounds.inner_steps": 128}  # By default, every step of a single worker synchronizes one of eight fragments.


class Fleet(NamedTuple):
    label: str
    speeds: tuple[float, ...]


FLEETS = {
    "two": Fleet("two equal workers", (1.0, 1.0)),
    "four": Fleet("four equal workers", (1.0, 1.0, 1.0, 1.0)),
    "uneven": Fleet("speeds 1 and ½", (1.0, 0.5)),
}
CASES = ("alone", *FLEETS, "step")


@contextmanager
def network(workers: int) -> Iterator[list[Host]]:
    with linked_hosts(LINK, workers) as hosts, delayed(hosts, ROUND_TRIP_S):
        yield hosts


def alone(setup: Setup) -> Row:
    """Extrapolate from the first steps, since all of them are padded alike."""
    steps = min(setup.steps, ALONE_STEPS)
    with scripts(replace(setup, steps=steps), "alone") as run:
        run.start(JOB, BATCH)
        run.go()
        seconds = run.results()[0]["seconds"]
        ends = run.step_ends(0)
    step_s = (ends[-1] - ends[0]) / (len(ends) - 1)
    return {"seconds": round(seconds + (setup.steps - steps) * step_s, 2)}


def launch(setup: Setup, fleet: Fleet) -> Row:
    with (
        network(len(fleet.speeds)) as hosts,
        live.run_with({}, "--host", hosts[0].address, "--stay", prefix=hosts[0].prefix) as host,
        scripts(setup, f"launch {len(fleet.speeds)}") as run,
    ):
        for worker, speed in zip(hosts[1:], fleet.speeds, strict=True):
            run.start(JOB, BATCH, speed, prefix=worker.prefix, url=host.url)
        began = run.go()
        try:
            workers = run.results()
        finally:
            shutil.copy(host.directory / "log", run.folder / "host.log")
            shutil.copy(host.directory / "run" / "tape.jsonl", run.folder)
        ends = [run.step_ends(number) for number in range(len(workers))]
        merges = host.tape("merged")
    if len({worker["weights"] for worker in workers}) > 1:
        raise RuntimeError("the workers ended with different weights")
    seconds = max(worker["seconds"] for worker in workers)
    return {
        "seconds": seconds,
        "before_s": round(max(own[0] for own in ends) - began, 2),
        "after_s": round(began + seconds - max(own[-1] for own in ends), 2),
        "interval": round(setup.steps * RoundsSpec().fragments / len(merges), 1),
        "per_merge": round(fmean(len(merge["weights"]) for merge in merges), 2),
    }


def ddp_seconds(setup: Setup, fleet: Fleet) -> float:
    """Extrapolate from the first steps. DDP gives all ranks equal parts of the batch."""
    count = len(fleet.speeds)
    with network(count) as hosts, scripts(setup, f"ddp {count}") as run:
        for rank, speed in enumerate(fleet.speeds):
            run.start(JOB, BATCH // count, speed, prefix=as_rank(hosts[1 + rank], rank, hosts))
        run.go()
        ends = run.await_steps(FIRST_STEPS + DDP_STEPS)[FIRST_STEPS - 1 :]
    return round(setup.steps * (ends[-1] - ends[0]) / (len(ends) - 1), 1)


def _thread_ms(run: Scripts, number: int) -> list[float]:
    """Return the CPU time of a script's training thread in each step after the warm-up."""
    marks = [float(line.split()[2]) for line in (run.folder / f"{number}.steps").read_text().splitlines()]
    return [1000 * (after - before) for before, after in pairwise(marks[COST_WARM_UP:])]


def _alone_and_launched_ms(setup: Setup, settings: Mapping[str, object]) -> tuple[list[float], list[float]]:
    """Both run at once, because a shared processor's speed can change by more than the difference between them."""
    with live.run_with(settings, "--stay") as host, scripts(setup, "step") as run:
        run.start(JOB, BATCH)
        run.start(JOB, BATCH, url=host.url)
        run.go()
        run.results()
        return _thread_ms(run, 0), _thread_ms(run, 1)


def step_cost(setup: Setup) -> Row:
    """Compare the training thread's CPU time per step, alone and as the one worker of a host on loopback."""
    setup = replace(setup, steps=COST_STEPS, example_s=COST_STEP_S / BATCH)
    usual, rarely_merged = _alone_and_launched_ms(setup, RARELY)
    beside, merged = _alone_and_launched_ms(setup, {})
    return {
        "alone_ms": round(median(usual), 2),
        "between_ms": round(median(rarely_merged) - median(usual), 2),
        "with_ms": round(fmean(merged) - fmean(beside), 2),
    }


def measure(setup: Setup, case: str) -> Row:
    if case == "alone":
        return alone(setup)
    if case == "step":
        return step_cost(setup)
    return launch(setup, FLEETS[case]) | {"ddp_seconds": ddp_seconds(setup, FLEETS[case])}


def report(rows: Mapping[str, Row], steps: int) -> str:
    """Without a run alone, the speed-ups refer to the padded steps, which take slightly less time."""
    alone_s = rows.get("alone", {"seconds": steps * STEP_S})["seconds"]
    lines = [
        ["machines", "seconds", "until the first step ends", "after the last", "H", "sooner by", "DDP"],
        ["one", f"{alone_s:.1f}", "–", "–", "–", "1.00×", "–"],
    ]
    for case, fleet in FLEETS.items():
        if row := rows.get(case):
            times = [f"{row[key]:.1f}" for key in ("seconds", "before_s", "after_s", "interval")]
            gains = [alone_s / row["seconds"], alone_s / row["ddp_seconds"]]
            lines.append([fleet.label, *times, *(f"{gain:.2f}×" for gain in gains)])
    text = markdown(lines)
    if cost := rows.get("step"):
        text += (
            f"\n\nA single worker's step takes {cost['between_ms']:.2f} ms more CPU time than the script's own "
            f"{cost['alone_ms']:.2f} ms.\n"
            f"With the default synchronization, it takes {cost['with_ms']:.2f} ms more."
        )
    return text


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=SECONDS, help="the job's time alone")
    options = paced.prepare(parser, CASES, arguments)
    steps = EPOCHS * round(options.seconds / STEP_S / EPOCHS)
    if steps < TURNS:
        parser.error(f"--seconds {options.seconds:g}: the job needs at least {(TURNS + EPOCHS) * STEP_S:.0f} s")
    setup = Setup(None, steps, STEP_S / BATCH, options.keep, SCRIPT, ("--loss", "mean"))
    rows = {}
    for case in options.cases:
        rows[case] = measure(setup, case)
        sys.stderr.write(f"{case}: {json.dumps(rows[case])}\n")
    sys.stdout.write(report(rows, steps) + "\n")
    if set(rows) == set(CASES) and options.seconds == SECONDS:
        results = {"processor": machine.processor(), "cores": machine.cores(), "commit": machine.commit()}
        RESULTS.write_text(json.dumps(results | {"steps": steps, "rows": rows}, indent=1) + "\n")
        rewrite(PAGE, report(rows, steps), "short steps")


if __name__ == "__main__":
    main()
