"""Lists checkpoints with their held-out losses or scores.

A result is known only after its checkpoint is complete, so it is stored in a file that the manifest does not cover.
"""

from __future__ import annotations

import hashlib
import json
import math
import shutil
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from anabranch.checkpoints import reading
from anabranch.checkpoints.location import MANIFEST, Place, log, open_place
from anabranch.checkpoints.lookup import location_of
from anabranch.errors import CheckpointError

EVALUATION = "evaluation.json"


class Listed(NamedTuple):
    """One checkpoint in a listing, with its held-out loss or score."""

    name: str
    location: str
    tokens: int
    loss: float | None  # None: not evaluated, or only scored
    best: bool = False
    score: float | None = None  # a script's metric, which ranks instead of the loss; lower is better

    @property
    def rank(self) -> float | None:
        """The value that chooses the best checkpoint, or None before the evaluation."""
        if self.score is None:
            return self.loss
        return self.score

    @property
    def result(self) -> str:
        """Describe the evaluation of an evaluated checkpoint."""
        if self.loss is None:
            return f"score {self.score:.4f} (lower is better)"
        return f"held-out loss {self.loss:.4f}"


def listed(place: Place, directory: str | Path | None = None) -> list[Listed]:
    """Return the complete checkpoints that this release can read, oldest first. With the run `directory`, those that
    it left in former locations come first."""
    found = []
    for name in place.names():
        with suppress(CheckpointError):  # It is incomplete, or a live run has just removed it.
            manifest = reading.load_manifest(place, name)
            if reading.is_readable(manifest) and reading.is_complete(place, name):
                found.append((place, name, manifest))
    if found and directory is not None:
        earlier = reading.earlier(directory, place, found[-1][2]["run"])
        found[:0] = sorted(earlier, key=lambda item: reading.rank(item[1], item[2]))
    rows = []
    for at, name, manifest in found:
        loss, score = _evaluation(at, name)
        rows.append(Listed(name, at.location(name), manifest["tokens"], loss, score=score))
    best = min(((row.rank, n) for n, row in enumerate(rows) if row.rank is not None), default=(0.0, -1))[1]
    return [row._replace(best=number == best) for number, row in enumerate(rows)]


def list_checkpoints(where: str | Path) -> list[Listed]:
    """List a run directory or a folder of checkpoints. Raises `CheckpointError` if it has none."""
    try:
        place = open_place(location_of(where))
        found = listed(place, where)
        if not found:
            reading.check_not_moved(where, place)
            found = listed(open_place(where))
    except OSError as error:
        raise CheckpointError(f"{where}: cannot be read: {error}") from error
    if not found:
        raise CheckpointError(f"{where} contains no checkpoints: name a run directory, or its --checkpoints location")
    return found


def best_checkpoint(where: str | Path) -> Listed:
    """Return the checkpoint with the best evaluation. Raises `CheckpointError` if none was evaluated."""
    return best_of(list_checkpoints(where), str(where))


def best_of(checkpoints: list[Listed], where: str) -> Listed:
    best = next((checkpoint for checkpoint in checkpoints if checkpoint.best), None)
    if best is None:
        raise CheckpointError(f"{where}: no checkpoint has a held-out loss; leave out --best to use the newest")
    return best


def write_loss(place: Place, name: str, loss: float | None, score: float | None = None) -> None:
    """A `score` ranks the checkpoint instead of its loss. Lower is better."""
    evaluation = {"heldout_loss": loss} | ({} if score is None else {"score": score})
    place.attach(name, EVALUATION, json.dumps(evaluation).encode())


def copy(source: Place, checkpoint: Listed, target: Place, state: bytes | None = None) -> None:
    """Add a checkpoint to `target` as its newest, with its evaluation. `state` replaces that of the run."""
    manifest = reading.load_manifest(source, checkpoint.name)
    with target.saving(manifest["timeline"]) as (name, create):
        for file in (reading.THETA, reading.MOMENTUM, reading.STATE):
            with source.open(checkpoint.name, file) as original, create(file) as new:
                if file == reading.STATE and state is not None:
                    new.write(state)
                    manifest["files"][file] = {"sha256": hashlib.sha256(state).hexdigest(), "bytes": len(state)}
                else:
                    shutil.copyfileobj(original, new)
        with create(MANIFEST) as new:
            new.write(json.dumps(manifest, indent=1).encode("ascii"))
    if checkpoint.rank is not None:
        write_loss(target, name, checkpoint.loss, checkpoint.score)


def replace_state(place: Place, name: str, state: bytes) -> None:
    """The checkpoint counts as damaged between the two writes. Repeating the call mends it."""
    manifest = reading.load_manifest(place, name)
    manifest["files"][reading.STATE] = {"sha256": hashlib.sha256(state).hexdigest(), "bytes": len(state)}
    place.attach(name, MANIFEST, json.dumps(manifest, indent=1).encode("ascii"))
    place.attach(name, reading.STATE, state)


def _evaluation(place: Place, name: str) -> tuple[float | None, float | None]:
    """Return the loss and the score, each if it is stored."""
    try:
        with place.open(name, EVALUATION) as file:
            data = file.read()
    except FileNotFoundError:
        return None, None
    with suppress(ValueError, TypeError, LookupError, OverflowError, RecursionError):
        stored = json.loads(data)
        loss = stored["heldout_loss"]
        score = stored.get("score")
        given = [value for value in (loss, score) if value is not None]
        if given and all(map(math.isfinite, given)):
            return None if loss is None else float(loss), None if score is None else float(score)
    log.warning("%s: %s is ignored, because it has no finite heldout_loss or score", place.location(name), EVALUATION)
    return None, None
