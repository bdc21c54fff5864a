"""Runs the speed benchmarks and writes docs/results/bench.json and speed/README.md.

`--only PART` replaces the rows of some parts. `--quick` only checks that the benchmarks run.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from benchmarks.common import machine
from benchmarks.common.rows import HEAD, Row, as_json, line, published, records
from benchmarks.common.tables import rewrite
from benchmarks.speed import fleet_speed, gpu_pace, merge_speed, payload_speed

RESULTS = Path(__file__).parents[1] / "docs" / "results" / "bench.json"
PAGE = Path(__file__).parent / "speed" / "README.md"
PARTS: dict[str, Callable[[bool], Iterator[Row]]] = {
    "pace": gpu_pace.rows,
    "merge": merge_speed.rows,
    "payload": payload_speed.rows,
    "fleet": fleet_speed.rows,
}


def store(path: Path, part: str, rows: Sequence[Row], where: str) -> list[dict[str, Any]]:
    """Put a part's rows in the place of its older ones; what another machine measured goes. All rows, in order."""
    old = json.loads(path.read_text()) if path.exists() else []
    kept = [row for row in old if row["part"] in PARTS.keys() - {part} and row["machine"] == where]
    all_rows = sorted(kept + records(rows, part=part, machine=where), key=lambda row: list(PARTS).index(row["part"]))
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(as_json(all_rows))
    return all_rows


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS), metavar="PART")
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--out", type=Path, help="another JSON file; the notes stay as they are")
    options = parser.parse_args(arguments)
    where = f"{machine.processor()}, {machine.cores()} cores"
    sys.stdout.write(f"{where}\n\n{HEAD}\n")
    for part in options.only:
        rows = []
        for row in PARTS[part](options.quick):
            rows.append(row)
            sys.stdout.write(line(row) + "\n")
            sys.stdout.flush()
        if options.out:
            store(options.out, part, rows, where)
        elif not options.quick:
            rewrite(PAGE, published(store(RESULTS, part, rows, where)), "speed")


if __name__ == "__main__":
    main()
