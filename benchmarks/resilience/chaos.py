"""Compares real processes under faults with a fault-free run and with barriers: `make chaos`."""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from anabranch._util.loops import run_async
from anabranch.chaos import barriers
from anabranch.chaos.faults import Kind
from anabranch.chaos.report import left_alone, summary, under_faults
from anabranch.chaos.storm import StormOptions
from benchmarks.common import machine
from benchmarks.common.plots import drawing, svg
from benchmarks.common.tables import rewrite

DOCS = Path(__file__).parents[2] / "docs"
OF_WORKERS: tuple[Kind, ...] = ("kill", "stop")
OF_OTHERS: tuple[Kind, ...] = ("kill-synchronizer", "stall-synchronizer", "restart-server")
STORMS: tuple[tuple[tuple[Kind, ...], float], ...] = (  # kinds, and how many in an hour
    (OF_WORKERS, 125.0),  # the published rate
    (OF_WORKERS, 700.0),  # one that leaves a barrier about a quarter
    (("partition", "slow", "nan"), 700.0),
    (OF_OTHERS, 400.0),
)
DRAWN = 1  # the storm that the plot shows
ONLY_DRAWN = ("samples", "samples_fault_free", "away")


def table(results: Sequence[dict[str, Any]]) -> str:
    lines = [
        "| faults | per hour | goodput | rigid barrier | elastic barrier | rounds | tokens merged "
        "| participation | back after a kill, median | longest without a merge |",
        "| --- |" + " --: |" * 9,
    ]
    for found in results:
        kinds = [fault["kind"] for fault in found["faults"]]
        rounds, tokens = (found[key] / found[f"{key}_fault_free"] for key in ("rounds_committed", "tokens_merged"))
        barriers = [f"{found['baselines'][name]['goodput']:.0f} %" for name in ("barrier", "elastic")]
        back_s = found["recovery_s"]["median"]
        cells = [
            ", ".join(f"{kinds.count(kind)} {kind}" for kind in sorted(set(kinds))) or "none",
            f"{found['faults_per_hour']:g}",
            f"{found['goodput']:.0f} %",
            *(barriers if not set(kinds) <= set(OF_OTHERS) else ("–", "–")),  # they have neither
            f"{rounds:.0%}",
            f"{tokens:.0%}",
            f"{found['participation_mean']:.0f} %",
            "–" if back_s is None else f"{back_s:.1f} s",
            f"{found['longest_without_merge_s']:.1f} s",
        ]
        lines.append(f"| {' | '.join(cells)} |")
    first = results[0]
    return "\n".join(
        [
            f"{first['workers']} workers of speed 1 : ½ : ¼ shared {first['cores']} cores ({first['processor']}) for "
            f"{first['minutes']:g} minutes each, with seed {first['seed']}. "
            "Rounds and tokens are relative to a fault-free run.",
            "",
            *lines,
        ]
    )


def _behind(name: str, found: dict[str, Any], seconds: float) -> float:
    """Goodput of training with a barrier, of the faults so far."""
    away = [each for each in (barriers.Away(*fields) for fields in found["away"]) if each.since < seconds]
    if name == "barrier":
        return barriers.rigid(away, seconds)
    return barriers.elastic(away, found["workers"], seconds)


def draw(found: dict[str, Any]) -> str:
    """Tokens merged over time, with and without faults."""
    drawn = drawing(8.0, 3.0)
    axes = drawn.subplots()
    lines = (("samples_fault_free", "without faults", "#999999"), ("samples", "with them", "#1f6fb2"))
    for key, name, color in lines:
        points = found[key]
        start = points[0]["tokens"]
        axes.plot([p["at"] for p in points], [(p["tokens"] - start) / 1e3 for p in points], label=name, color=color)
    calm = found["samples_fault_free"]
    per_s = (calm[-1]["tokens"] - calm[0]["tokens"]) / calm[-1]["at"] / 1e3
    for name, color in (("elastic barrier", "#7a9a3a"), ("barrier", "#b2321f")):
        useful = [(at, per_s * at * _behind(name, found, at)) for at in range(1, int(calm[-1]["at"]) + 1)]
        axes.plot(*zip(*useful, strict=True), "--", color=color, label=f"{name}, computed")
    for kind, color in (("kill", "#b2321f"), ("stop", "#d08a1d")):
        times = [fault["at_s"] for fault in found["faults"] if fault["kind"] == kind]
        axes.plot(times, [0.0] * len(times), "|", markersize=12, color=color, label=f"{kind} of a worker")
    axes.set_xlabel("seconds")
    axes.set_ylabel("thousand tokens merged")
    drawn.legend(loc="outside right center")
    return svg(drawn)


async def _all(folder: Path, workers: int, minutes: float, seed: int) -> list[dict[str, Any]]:
    """Each storm beside one and the same calm."""
    options = StormOptions(folder, workers, minutes, seed=seed)
    calm, results = await left_alone(options, _say), []
    for number, (kinds, rate) in enumerate(STORMS):
        here = replace(options, directory=folder / str(number), faults=kinds, faults_per_hour=rate)
        results.append(summary(calm, await under_faults(here, _say)))
    return results


def _say(text: str) -> None:
    sys.stderr.write(f"{text}\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=int, default=16)
    parser.add_argument("--minutes", type=float, default=3.0)
    parser.add_argument("--seed", type=int, default=0)
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        results = run_async(_all(Path(folder), given.workers, given.minutes, given.seed))
    labels = {"processor": machine.processor(), "cores": machine.cores(), "commit": machine.commit()}
    results = [{**labels, **found} for found in results]
    kept = [{key: value for key, value in found.items() if key not in ONLY_DRAWN} for found in results]
    (DOCS / "results" / "chaos.json").write_text("[\n" + ",\n".join(map(json.dumps, kept)) + "\n]\n")
    (DOCS / "chaos.svg").write_text(draw(results[DRAWN]))
    rewrite(Path(__file__).with_name("README.md"), table(results), "chaos")
    sys.stdout.write(table(results) + "\n")


if __name__ == "__main__":
    main()
