"""The tables that the manual and the benchmark's notes show of the comparison's records."""

from __future__ import annotations

from collections import defaultdict
from itertools import product
from statistics import fmean

from benchmarks.common.tables import markdown
from benchmarks.quality.definition import Record
from benchmarks.quality.same_model.comparison import misses, used_share
from benchmarks.quality.same_model.lockstep import CODECS
from benchmarks.quality.same_model.runs import FLEETS, JOBS, WITHOUT_LOCKSTEP


def tables(records: list[Record]) -> dict[str, str]:
    """Return each table by the name of its place on a page."""
    return {"same model": _overview(records), "misses": _misses(records)}


def lockstep_tables(records: list[Record]) -> dict[str, str]:
    """The same for lockstep. A cell has the largest share of a tolerance that any of its runs has used."""
    used: defaultdict[tuple[str, str, str], list[float]] = defaultdict(list)
    for run in records:
        used[run["job"], run["codec"], run["fleet"]].append(used_share(run["figures"], run["tolerances"]))
    fleets = [fleet for fleet, speeds in FLEETS.items() if len(speeds) > 1]
    jobs = [job for job in JOBS if job not in WITHOUT_LOCKSTEP]
    columns = list(product(CODECS, fleets))
    lines = [[f"`{job}`", *(_share_cell(used[job, codec, fleet]) for codec, fleet in columns)] for job in jobs]
    return {"lockstep": markdown([["job", *map(", ".join, columns)], *lines])}


def _share_cell(shares: list[float]) -> str:
    if not shares:
        return "–"
    text = f"{100 * max(shares):.0f} %"
    return text if max(shares) <= 1 else f"**{text}**"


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
