"""The files that a script writes into its project."""

from __future__ import annotations

from pathlib import Path

from benchmarks.full_size.script import reports

MODEL = "last.pt"
AUTHOR = "author.txt"  # shows whose files the launcher has fetched


def finish(folder: Path) -> None:
    """Call this after the last save."""
    reports.report(folder, "finished")
    Path(AUTHOR).write_text(reports.machine_name())
