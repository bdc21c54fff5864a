"""Lists checkpoints with their held-out losses.

A loss is known only after its checkpoint is complete, so it is stored in a file that the manifest does not cover.
"""

from __future__ import annotations

import json
import math
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from anabranch.checkpoints import reading
from anabranch.checkpoints.place import FOLDER, Place, below, log, open_place
from anabranch.errors import CheckpointError

EVALUATION = "evaluation.json"


class Listed(NamedTuple):
    name: str
    location: str
    tokens: int
    loss: float | None  # None: not evaluated
    best: bool = False


def listed(place: Place) -> list[Listed]:
    """Return the complete checkpoints that this release can read, oldest first."""
    found = []
    for name in place.names():
        with suppress(CheckpointError):  # It is incomplete, or a live run has just removed it.
            manifest = reading.load_manifest(place, name)
            if reading.is_readable(manifest) and reading.is_complete(place, name):
                found.append(Listed(name, place.location(name), manifest["tokens"], _loss(place, name)))
    _, best = min(((one.loss, one.name) for one in found if one.loss is not None), default=(0, ""))
    return [one._replace(best=one.name == best) for one in found]


def list_checkpoints(where: str | Path) -> list[Listed]:
    """List a run directory or a folder of checkpoints. Raises `CheckpointError` if it has none."""
    try:
        found = listed(open_place(below(where, FOLDER))) or listed(open_place(where))
    except OSError as error:
        raise CheckpointError(f"{where}: cannot be read: {error}") from error
    if not found:
        raise CheckpointError(f"{where} contains no checkpoints: name a run directory, or its --checkpoints location")
    return found


def best_checkpoint(where: str | Path) -> Listed:
    """Return the checkpoint with the lowest held-out loss. Raises `CheckpointError` if none was evaluated."""
    if (best := next((one for one in list_checkpoints(where) if one.best), None)) is None:
        raise CheckpointError(f"{where}: no checkpoint has a held-out loss; leave out --best to use the newest")
    return best


def write_loss(place: Place, name: str, loss: float) -> None:
    place.attach(name, EVALUATION, json.dumps({"heldout_loss": loss}).encode())


def _loss(place: Place, name: str) -> float | None:
    try:
        with place.open(name, EVALUATION) as file:
            data = file.read()
    except FileNotFoundError:
        return None
    with suppress(ValueError, TypeError, LookupError, OverflowError, RecursionError):
        if math.isfinite(loss := json.loads(data)["heldout_loss"]):
            return float(loss)
    log.warning("%s: %s is ignored, because it has no finite heldout_loss", place.location(name), EVALUATION)
    return None
