"""Formats the simulator's results as tables."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table
from rich.text import Text

from anabranch._util.recordings import segments
from anabranch._util.values import brief, count_text
from anabranch.errors import UsageError
from anabranch.orchestrator.replay.journal import FOLDER
from anabranch.queue.client.url import bytes_per_s
from anabranch.settings import changed
from anabranch.simulate.calibrate import calibrate
from anabranch.simulate.estimate import UTILIZATION as UNFELT
from anabranch.simulate.estimate import Fleet, estimate
from anabranch.simulate.loads import read_loads
from anabranch.simulate.plan import play_day, read_plan
from anabranch.simulate.published import CHIPS, UTILIZATION, bandwidth_table, goodput_table, scavenged, uneven_speeds
from anabranch.simulate.what_if import read_recording
from anabranch.simulate.what_if import what_if as play_again
from anabranch.spec import RunSpec
from anabranch.terminal.wording import quantity

SLOW_MERGE = 1.0  # cores that merging keeps busy
HELPS = 50.0  # warn if a worker's tokens are worth less than this percentage of those from a fast link

Result = dict[str, Any]


@dataclass(frozen=True)
class Shown:
    """A table with a title and notes. Its first column holds names."""

    title: str
    head: list[str]
    rows: Sequence[Sequence[str | Text]]
    notes: list[str]

    def print(self, console: Console) -> None:
        table = Table(box=None, pad_edge=False)
        for number, name in enumerate(self.head):
            table.add_column(name, justify="right" if number else "left", no_wrap=True)
        for row in self.rows:
            table.add_row(*row)
        console.print(self.title)
        console.print(table)
        for note in self.notes:
            console.print(note)


# --- tables of the paper --------------------------------------------------------------------------------------


def published(result: Result) -> Shown:
    rows: dict[str, list[list[str]]] = {}
    for cell in result["cells"]:
        name = f"{cell['learners']}{'' if cell['elastic'] else ', not elastic'}"
        ours, theirs = rows.setdefault(name, [[], []])
        ours.append(f"{cell['goodput']:.0f}/{cell['uptime']:.0f}")
        theirs.append(f"{cell['goodput_published']}/{cell['uptime_published']}")
    off, most, uptime = (
        result[f"{what}_abs_error_{of}"] for what, of in (("mean", "goodput"), ("max", "goodput"), ("mean", "uptime"))
    )
    return Shown(
        "goodput/uptime in %, by learners and thousands of chips",
        ["learners", *(f"{chips // 1000}" for chips in CHIPS)],
        _in_pairs(rows),
        [f"off by {off:.2f} points of goodput on average, {most:.1f} at most; by {uptime:.2f} of uptime"],
    )


def bandwidth(result: Result) -> Shown:
    rows: dict[str, list[list[str]]] = {}
    for cell in result["cells"]:
        ours, theirs = rows.setdefault(f"{cell['way']}, {cell['sites']} sites, {cell['step_s']} s", [[], []])
        ours.append(brief(cell["gbit_s"], 3))
        theirs.append(f"{cell['gbit_s_published']:g}")
    return Shown(
        "Gbit/s per site needed for each compute utilization; 5 billion parameters",
        ["training, sites, step", *(f"{share} %" for share in UTILIZATION)],
        _in_pairs(rows),
        [f"off by {result['max_abs_error']:.1%} at most, without the last column of data-parallel, an outlier"],
    )


def _in_pairs(rows: dict[str, list[list[str]]]) -> list[list[str]]:
    """Place each published row below the simulated one."""
    return [row for name, (ours, theirs) in rows.items() for row in ([name, *ours], ["  published", *theirs])]


def heterogeneous(result: Result) -> Shown:
    return Shown(
        f"{result['learners']} learners, the slowest 18 % behind, step times vary by 10 %; in % (published)",
        ["rounds wait for", "pace", "goodput", "tokens merged"],
        [
            [
                cell["way"],
                f"{cell['pace']:.0f} ({cell['pace_published']})",
                f"{cell['goodput']:.0f}",
                f"{cell['merged_share']:.0f}",
            ]
            for cell in result["cells"]
        ],
        ["pace: round rate relative to the fastest learner alone"],
    )


def scavenging(result: Result) -> Shown:
    return Shown(
        f"more than {result['learners']} learners for the first half of the work: total time (published)",
        ["more learners", "time"],
        [[f"{cell['more']:.0f} %", f"{cell['time']:.2f} ({cell['time_published']:.2f})"] for cell in result["cells"]],
        [],
    )


TABLES: dict[str, tuple[Callable[[int], Result], Callable[[Result], Shown]]] = {
    "published": (lambda seed: goodput_table(seed=seed), published),
    "bandwidth": (lambda seed: bandwidth_table(), bandwidth),
    "heterogeneous": (uneven_speeds, heterogeneous),
    "scavenging": (scavenged, scavenging),
}


# --- custom fleets --------------------------------------------------------------------------------------------


def chips(fleet: Fleet, seed: int) -> tuple[Result, Shown]:
    """Compare training setups on identical chips."""
    result = estimate(fleet, seed)
    learners = result["learners"]
    rows = [
        [
            row["way"],
            str(row["learners"]),
            f"{row['goodput']:.1f}",
            f"{row['uptime']:.1f}",
            f"{brief(row['gbit_s'], 3)}{'' if row['link_is_enough'] else ' (too much)'}",
        ]
        for row in result["rows"]
    ]
    return result, Shown(
        f"{fleet.chips:,} chips, a failure of one every {brief(fleet.mtbf_hours / fleet.chips, 3)} hours; in %",
        ["training", "learners", "goodput", "uptime", f"Gbit/s for {UNFELT:.0%} utilization"],
        rows,
        [f"best: {count_text(learners, 'learner')} with workers.codec = {result['codec']!r}"],
    )


def link_gbit(link: str) -> float:
    """Parse `--link` into Gbit/s."""
    rate = bytes_per_s(link)
    if not rate:
        raise UsageError(f"--link {link!r}: a rate is a number above 0 and kbit, Mbit or Gbit, as in 10Gbit")
    return 8 * rate / 1e9


def day(path: Path, spec: RunSpec, seed: int) -> tuple[Result, Shown]:
    """Simulate one day on the fleet in this file."""
    result = play_day(read_plan(path), spec, seed)
    notes = [
        f"in total {quantity(result['tokens_per_day'])} tokens a day at a goodput of {result['goodput']:.0f} %; "
        f"synchronous data-parallel: {quantity(result['barrier_tokens_per_day'])}"
    ]
    late = [_too_late(row, result["version_s"]) for row in result["workers"] if row["worth"] < HELPS]
    notes += late
    if result["merge_s"] * spec.rounds.fragments > SLOW_MERGE * result["version_s"]:
        notes.append(
            f"merging a fragment takes {brief(result['merge_s'])} s, which limits how often workers synchronize "
            f"(H = {result['final_inner_steps']}); --set merge.matrix=radial merges faster"
        )
    if late and not spec.rounds.adaptive:
        notes.append("try --set rounds.inner_steps=auto, which adapts the sync interval to network speed")
    if result["cost_per_day"] and result["cost_per_billion_tokens"] is not None:
        notes.append(f"{result['cost_per_billion_tokens']:.2f} for a billion tokens")
    rows = [
        [
            row["name"],
            str(row["count"]),
            f"{row['merged_share']:.0f} %",
            quantity(row["tokens_per_day"]),
            f"{row['cost_per_day']:.2f}",
        ]
        for row in result["workers"]
    ]
    return result, Shown("a day", ["workers", "count", "of their tokens merged", "tokens", "cost"], rows, notes)


def _too_late(row: Result, version_s: float) -> str:
    return (
        f"{row['name']}: a fragment takes {brief(row['fragment_s'])} s on its network, and the model changes every "
        f"{brief(version_s)} s, so each token merged is worth {row['worth']:.0f} % of one from a fast network; "
        "a faster one would help, or fewer parameters (adapters)"
    )


def sweep(
    path: Path, spec: RunSpec, sweeps: Sequence[str], seed: int, report: Callable[[str], None]
) -> tuple[Result, Shown]:
    """The same day under every combination of one or two settings' values, as in `rounds.quorum=1,2,4`."""
    if len(sweeps) > 2:
        raise UsageError(f"--sweep: at most two settings are supported, but {len(sweeps)} were given")
    keys, values = zip(*(_values(item) for item in (*sweeps, "")[:2]), strict=True)
    plan = read_plan(path)
    cells = []
    for first, second in itertools.product(*values):
        chosen = [f"{key}={value}" for key, value in zip(keys, (first, second), strict=True) if key]
        report(", ".join(chosen))
        found = play_day(plan, changed(spec, chosen), seed)
        cells.append({"set": chosen, **{key: found[key] for key in ("goodput", "tokens_per_day", "rounds_per_hour")}})
    best = max(cells, key=lambda cell: cell["tokens_per_day"])
    texts = [
        Text(
            f"{quantity(cell['tokens_per_day'])}, {cell['goodput']:.0f} %", style="bold green" if cell is best else ""
        )
        for cell in cells
    ]
    width = len(values[1])
    rows = [[first, *texts[number * width : (number + 1) * width]] for number, first in enumerate(values[0])]
    head = [f"{keys[0]} ↓ {keys[1]} →" if keys[1] else keys[0], *(value or "a day" for value in values[1])]
    return {"seed": seed, "cells": cells, "best": best["set"]}, Shown(
        "tokens merged in a day, and goodput", head, rows, [f"most: {', '.join(best['set'])}"]
    )


def _values(item: str) -> tuple[str, list[str]]:
    key, separator, text = item.partition("=")
    if item and not (separator and all(text.split(","))):
        raise UsageError(f"--sweep {item!r}: expected section.key=value,value, for example rounds.quorum=1,2,4")
    return key, text.split(",")


def calibrated(runs: Sequence[Path]) -> tuple[Result, Shown]:
    """Settings of `serving` that would have hurt requests least; `runs` are run directories."""
    result = calibrate([read_loads(segments(run / FOLDER)) for run in runs])
    rows = [[row["policy"], f"{row['late_pct']:.2f} %"] for row in result["rows"]]
    best = ", ".join(f"{key} = {value}" for key, value in result["settings"].items())
    return result, Shown(
        f"{result['seconds'] / 60:.0f} minutes, a synchronization of {result['synchronization_s']:.1f} s every "
        f"{result['every_s']:.0f} s",
        ["policy", "expected late requests due to sync"],
        rows,
        ["evaluated on the held-out half; schedule assumes that the load is known", f"best: {best}"],
    )


def what_if(paths: Sequence[Path], overrides: Sequence[str], seed: int) -> tuple[Result, Shown]:
    """A recorded run's machines under other settings."""
    recording = read_recording(paths)
    result = play_again(recording, changed(recording.state.spec, overrides), seed)
    rows = [
        [
            row["name"],
            f"{row['rounds_per_minute']:.0f}",
            quantity(row["tokens_merged"]),
            "–" if row["goodput"] is None else f"{row['goodput']:.0f} %",
        ]
        for row in result["rows"]
    ]
    return result, Shown(
        f"{result['workers']} workers, {result['seconds']:.0f} s",
        ["", "rounds/min", "tokens merged", "goodput"],
        rows,
        ["played: simulated with the recorded settings", "changed: simulated with your overrides"],
    )
