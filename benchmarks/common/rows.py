"""Result rows of `make bench`. A ratio compares two measurements from the same run."""

from __future__ import annotations

import json
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from benchmarks.common import machine

HEAD = "| measurement | details | relative to | result | target |\n| --- | --- | --- | --: | --: |"

#: The quantities that are measured for each model and fleet: their column's heading, and how to write a stored row.
_COLUMNS: dict[str, tuple[str, Callable[[Mapping[str, Any]], str]]] = {
    "cycle": ("steps per cycle", lambda row: f"{row['value']:g} of {row['ratio_of'].removeprefix('a step, ')}"),
    "training blocked": ("training blocked, %", lambda row: f"{row['value']:g}"),
    "host CPU": ("host CPU, ns per parameter and cycle", lambda row: row["measured"].split()[0]),
    "host memory": ("peak host memory, bytes per parameter", lambda row: f"{row['value']:g}"),
    "disk writes": ("disk writes, TB per day", lambda row: f"{row['value']:g}"),
}


@dataclass(frozen=True)
class Row:
    """`value` is to be at least or at most `target` times what `ratio_of` names; no target: for information."""

    name: str
    value: float
    unit: str
    target: float | None = None
    bound: str = ""  # "least" or "most"
    ratio_of: str = ""
    measured: str = ""  # what the ratio was made from, with units

    @property
    def ok(self) -> bool | None:
        if self.target is None:
            return None
        return self.value >= self.target if self.bound == "least" else self.value <= self.target


def line(row: Row) -> str:
    """One row of the table that a benchmark prints. A missed target is bold."""
    sign = {"least": "≥ ", "most": "≤ ", "": ""}[row.bound]
    target = "–" if row.target is None else f"{sign}{row.target:g}"
    value = _value(row.value, row.unit)
    value = f"**{value}**" if row.ok is False else value
    return f"| {row.name} | {row.measured} | {row.ratio_of} | {value} | {target} |"


def published(stored: Sequence[Mapping[str, Any]]) -> str:
    """The manual's tables of stored rows, without the targets, which concern developers only."""
    fleets: dict[str, dict[str, str]] = {}
    merges, others = [], []
    for row in stored:
        fleet, _, quantity = row["name"].rpartition(": ")
        if quantity in _COLUMNS:
            fleets.setdefault(fleet, {})[quantity] = _COLUMNS[quantity][1](row)
        elif row["measured"].endswith(" ns per parameter"):
            merges.append([row["name"], row["measured"].split()[0]])
        else:
            value = f"{row['value']:g} ×" if row["unit"] == "ratio" else _value(row["value"], row["unit"])
            others.append([row["name"], row["measured"], value, row["ratio_of"]])
    by_fleet = [[name, *(cells.get(quantity, "–") for quantity in _COLUMNS)] for name, cells in fleets.items()]
    tables = [
        _table(["model", *(head for head, _ in _COLUMNS.values())], "--:", by_fleet),
        _table(["merge", "ns per parameter"], "--:", merges),
        _table(["measurement", "details", "result", "relative to"], "---", others),
    ]
    return "\n\n".join([*filter(None, tables), f"Hardware: {stored[0]['machine']}."])


def _table(head: list[str], alignment: str, rows: list[list[str]]) -> str:
    lines = [head, ["---", *[alignment] * (len(head) - 1)], *rows] if rows else []
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def _value(value: float, unit: str) -> str:
    return f"{value:g}" if unit == "ratio" else f"{value:g} {unit}"


def records(rows: Sequence[Row], **labels: str) -> list[dict[str, Any]]:
    """As they are stored, with stable keys."""
    return [{**labels, "commit": machine.commit(), **asdict(row), "ok": row.ok} for row in rows]


def as_json(stored: Sequence[Mapping[str, Any]]) -> str:
    return json.dumps(stored, indent=1, ensure_ascii=False) + "\n"


def ratio(
    name: str, value: float, ratio_of: str, measured: str, *, least: float | None = None, most: float | None = None
) -> Row:
    """One that is to be at least, or at most, so many times another."""
    target, bound = (least, "least") if least is not None else (most, "most" if most is not None else "")
    return Row(name, round(value, 3), "ratio", target, bound, ratio_of, measured)


def in_turns(ways: Mapping[str, Callable[[], object]], repeats: int) -> dict[str, float]:
    """Median seconds of each; one after the other, so that a slow moment of the machine hits all."""
    taken: dict[str, list[float]] = {name: [] for name in ways}
    for turn in range(repeats + 1):
        for name, way in ways.items():
            began = time.perf_counter()
            way()
            if turn:  # the first time memory is new
                taken[name].append(time.perf_counter() - began)
    return {name: statistics.median(seconds) for name, seconds in taken.items()}
