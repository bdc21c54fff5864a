"""The file of results. It has one JSON object per line, so several runs may append to it at the same time."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterable, Mapping
from dataclasses import asdict
from functools import cache
from pathlib import Path
from typing import Any

from benchmarks.common import machine
from benchmarks.common.checkout import ROOT
from benchmarks.full_size.cases import Case

Row = dict[str, Any]


@cache
def commit() -> str:
    """Return the checkout's commit, with a `+` if the package or the benchmarks have changed since."""
    command = ["git", "status", "--porcelain", "--", "anabranch", "benchmarks"]
    changes = subprocess.run(command, cwd=ROOT, capture_output=True, check=False).stdout
    return machine.commit() + ("+" if changes else "")


def case_of(row: Mapping[str, Any]) -> Case:
    return Case(**{key: tuple(value) if isinstance(value, list) else value for key, value in row["case"].items()})


def row_for(case: Case, measured: Row) -> Row:
    origin = {"commit": commit(), "processor": machine.processor(), "cores": machine.cores()}
    return {"case": asdict(case), **origin, **measured}


def read(path: Path) -> list[Row]:
    if not path.exists():
        return []
    return [json.loads(line) for line in path.read_text().splitlines() if line]


def append(path: Path, row: Row) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("ab", buffering=0) as file:
        file.write(json.dumps(row).encode() + b"\n")


def latest(rows: Iterable[Row]) -> dict[Case, Row]:
    return {case_of(row): row for row in rows}


def is_measured(case: Case, rows: Iterable[Row]) -> bool:
    """Only a launch depends on the commit, and only a time alone on the processor."""
    found = [row for row in rows if case_of(row) == case and "seconds" in row]
    if case.method == "alone":
        return any(row.get("processor") == machine.processor() for row in found)
    if case.method != "launch":
        return bool(found)
    return not commit().endswith("+") and any(row["commit"] == commit() for row in found)
