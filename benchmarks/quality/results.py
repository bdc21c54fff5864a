"""The file of measured trials, and running the trials that it lacks."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable
from functools import partial
from multiprocessing import get_context
from pathlib import Path

from benchmarks.common.provenance import code_digest
from benchmarks.quality.definition import Record, Trial
from benchmarks.quality.trials import measure, workload_of
from benchmarks.quality.workloads import Folders


def read(path: Path) -> dict[str, Record]:
    """Return the records by the key of their trial. The last record of a trial counts."""
    records = {}
    for number, line in enumerate(path.read_text("utf-8-sig").splitlines() if path.exists() else [], start=1):
        try:
            if line.strip():
                record = json.loads(line)
                records[Trial(**record["trial"]).key] = record
        except (ValueError, TypeError, KeyError) as error:
            raise SystemExit(f"{path}, line {number} is not a trial's record ({error}): delete the line") from None
    return records


def complete(trials: Iterable[Trial], path: Path, folders: Folders, processes: int) -> None:
    """Run the trials that have no record from today's merge and scheduling code. Each record is stored at once."""
    known = {key for key, record in read(path).items() if record.get("code") == code_digest()}
    missing = list({trial.key: trial for trial in trials if trial.key not in known}.values())
    needed = {file for trial in missing for file in workload_of(trial.workload, folders).files}
    if absent := sorted(str(file) for file in needed if not file.is_file()):
        raise SystemExit(
            f"Missing data: {', '.join(absent)}. Pass --data and --fashion-mnist (docs/design/quality.md)."
        )
    work = partial(measure, folders=folders)
    if min(processes, len(missing)) <= 1:
        _append(map(work, missing), path, len(missing))
    else:
        with get_context("spawn").Pool(processes) as pool:
            _append(pool.imap_unordered(work, missing), path, len(missing))
    if missing:
        _drop_superseded(path)


def _drop_superseded(path: Path) -> None:
    staged = path.with_suffix(".new")
    staged.write_text("".join(json.dumps(record) + "\n" for record in read(path).values()), "utf-8")
    staged.replace(path)


def _append(records: Iterable[Record], path: Path, total: int) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    for number, record in enumerate(records, start=1):
        with path.open("a", encoding="utf-8") as file:
            file.write(json.dumps(record) + "\n")
        sys.stderr.write(f"{number}/{total} {json.dumps(record['trial'])}: loss {record['loss']:.4f}\n")
