"""The tables that the manual and the benchmark's notes show of the comparison's records."""

from __future__ import annotations

from collections import defaultdict
from statistics import fmean

from benchmarks.common.tables import markdown
from benchmarks.quality.definition import Record
from benchmarks.quality.same_model.comparison import misses
from benchmarks.quality.same_model.runs import FLEETS, JOBS


def tables(records: list[Record]) -> dict[str, str]:
    """Return each table by the name of its place on a page."""
    return {"same model": _overview(records), "misses": _misses(records)}


def _overview(records: list[Record]) -> str:
    lines = [["job", *FLEETS]]
    for job in JOBS:
        runs = [[one for one in records if (one["job"], one["fleet"]) == (job, fleet)] for fleet in FLEETS]
        lines.append([f"`{job}`", *map(_cell, runs)])
    return markdown(lines)


def _cell(runs: list[Record]) -> str:
    if not runs:
        return "–"
    passed = sum(not misses(run["figures"], run["tolerances"]) for run in runs)
    count = f"{passed} of {len(runs)}"
    if passed < len(runs):
        count = f"**{count}**"
    return f"{count} ({fmean(run['sooner'] for run in runs):.1f}×)"


def _misses(records: list[Record]) -> str:
    found = defaultdict(list)
    for run in records:
        for name in misses(run["figures"], run["tolerances"]):
            low, high = run["tolerances"][name]
            row = f"`{run['job']}`", run["fleet"], name, f"{low:.4g} to {high:.4g}"
            found[row].append(f"{run['figures'][name]:.4g}")
    lines = [[*row, ", ".join(values)] for row, values in sorted(found.items())]
    return markdown([["job", "workers", "figure", "tolerance", "runs outside it"], *lines])
