"""Finds the checkpoints of a run directory, which may have kept them in several locations over time.

`host/run_setup/remembered.py` writes the two files that name these locations.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from anabranch._util import values
from anabranch.checkpoints.location import FOLDER, Place, above, below, log, open_place
from anabranch.errors import UsageError

LOCATION = "options/checkpoints"  # the value of --checkpoints; empty for the run directory's own folder
EARLIER = "options/earlier-checkpoints"  # the checkpoints that were left in former locations, one per line


def location_of(where: str | Path) -> str | Path:
    """Return the location to which a run directory's new checkpoints are written."""
    return next(iter(_lines(where, LOCATION)), None) or below(where, FOLDER)


def left_behind(where: str | Path, current: Place) -> Iterator[tuple[Place, str]]:
    """Yield the place and name of each checkpoint that a run directory wrote before it used the `current` place."""
    if "://" in str(where):
        return
    # Single checkpoints are recorded, because another run may have taken over their folder since.
    wanted: dict[str, set[str] | None] = {}
    for folder, name in filter(None, map(above, _lines(where, EARLIER))):
        wanted[str(folder)] = {name, *(wanted.get(str(folder)) or ())}
    # The recorded location differs from the current one until a synchronizer with a new one has loaded the run.
    wanted |= dict.fromkeys([*_lines(where, LOCATION)[:1], str(values.folder(where).absolute() / FOLDER)])
    for folder, names in wanted.items():
        try:
            place = open_place(folder)
            there = place.names() if place.identity != current.identity else []
        except (OSError, UsageError) as error:
            log.warning("checkpoints in a former location are left out: %s", error)
            continue
        yield from ((place, name) for name in there if names is None or name in names)


def _lines(where: str | Path, file: str) -> list[str]:
    if "://" in str(where):
        return []
    try:
        text = (values.folder(where) / file).read_text("utf-8-sig", "replace")
    except FileNotFoundError, NotADirectoryError:
        return []
    if "\0" in text:
        raise UsageError(f"{values.folder(where) / file} is not UTF-8 text: correct it, or pass `up` --checkpoints")
    return [line.strip() for line in text.splitlines() if line.strip()]
