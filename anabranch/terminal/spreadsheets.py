"""Tables for other programs: CSV and Parquet."""

from __future__ import annotations

import csv
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from anabranch.errors import UsageError

FORMULA = ("=", "+", "-", "@", "\t", "\r")  # prefixes that spreadsheets evaluate as formulas


def write_rows(path: Path, rows: Sequence[dict[str, Any]], columns: Sequence[str] = ()) -> None:
    """Write rows with equal keys as .csv or .parquet. `columns` is the header of an empty table."""
    names = list(rows[0]) if rows else list(columns)
    if path.suffix == ".csv":
        with path.open("w", encoding="utf-8", newline="") as file:
            writer = csv.DictWriter(file, names)
            writer.writeheader()
            writer.writerows({key: _inert(value) for key, value in row.items()} for row in rows)
    elif path.suffix == ".parquet":
        try:
            import pyarrow as pa
            import pyarrow.parquet as pq
        except ImportError:
            raise UsageError(f"{path}: Parquet needs pyarrow: pip install pyarrow; .csv does not") from None
        if rows:
            table = pa.Table.from_pylist(list(rows))
        else:
            table = pa.table({name: [] for name in names})
        pq.write_table(table, path)
    else:
        raise UsageError(f"{path}: a table is written as .csv or .parquet")


def _inert(value: object) -> object:
    """A member's name or label is not a formula (owasp.org/www-community/attacks/CSV_Injection)."""
    if isinstance(value, str) and value.startswith(FORMULA):
        return f"'{value}"
    return value


#: Common event fields. All others go into the `details` column as JSON.
EVENT_COLUMNS = ("id", "time", "kind", "reason", "name", "incarnation", "round", "fragment", "version", "tokens")


def write_events(path: Path, events: Sequence[dict[str, Any]]) -> None:
    """Write an event log as .jsonl, .csv or .parquet."""
    if path.suffix == ".jsonl":
        path.write_text("".join(f"{json.dumps(event)}\n" for event in events), encoding="utf-8")
        return
    rows = []
    for event in events:
        others = {key: value for key, value in event.items() if key not in EVENT_COLUMNS}
        row = {key: event.get(key) for key in EVENT_COLUMNS}
        rows.append({**row, "details": json.dumps(others) if others else ""})
    write_rows(path, rows, (*EVENT_COLUMNS, "details"))
