"""Remembers the files that a project's earlier launches have written outside their workers' folders.

Suppose that a script caches its features in `/tmp/features.pt`, and the user then corrects the data. The next launch
would train the old rows on this machine. Such a file is the user's and is never deleted here, but `sought.py` reports
a script that reads it.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from anabranch._util.files import write_atomically
from anabranch.hook import lookups

CLOCK_SLACK_S = 60.0  # A file server's clock may be behind the machine's.
LONGEST_WRITE_S = 24 * 3600.0  # Somebody else has written a file that is so much younger than its note.

_FILE = "+leftovers"  # beside the workers' own folders


def _read(places: Path) -> dict[str, list[Any]]:
    """Return the origin and the time of the last write, by a file's path or by a folder's path with a pattern."""
    with suppress(FileNotFoundError, ValueError):
        return dict(json.loads((places / _FILE).read_bytes()))
    return {}


def remember(places: Path, origins: dict[Path, str]) -> None:
    """Add what these workers' scripts have noted, each under the origin of its launch (`folder.py`)."""
    written = _read(places)
    notes = [(note, origin) for place, origin in origins.items() for _, note in lookups.read_notes(str(place))]
    for (kind, path, pattern, noted_at), origin in notes:
        path = os.path.join(path, pattern) if pattern else path
        if kind == lookups.WROTE and noted_at > written.get(path, ("", 0.0))[1]:
            written[path] = [origin, noted_at]
    if written:
        write_atomically(places / _FILE, json.dumps({path: written[path] for path in written if _may_exist(path)}))


def _may_exist(path: str) -> bool:
    return os.path.lexists(os.path.dirname(path) if "*" in os.path.basename(path) else path)


class OutsideLeftovers:
    """The files that launches with another origin have left on this machine."""

    def __init__(self, place: str, origin: str) -> None:
        written = _read(Path(place).parent)
        self._written_at = {path: noted_at for path, (its, noted_at) in written.items() if its != origin}

    def has(self, path: str) -> bool:
        """Whether such a launch has written this file, and nobody has done so since."""
        similar = os.path.join(os.path.dirname(path), f"*{os.path.splitext(path)[1]}")
        noted_at = self._written_at.get(path) or self._written_at.get(similar)
        with suppress(OSError):
            return noted_at is not None and -CLOCK_SLACK_S < os.stat(path).st_mtime - noted_at < LONGEST_WRITE_S
        return False
