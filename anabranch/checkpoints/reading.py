"""Reading and verification of checkpoints.

A checkpoint is complete exactly if its manifest is there and every file in it has the size and the SHA-256 that the
manifest lists. No data is returned before that is verified.
"""

from __future__ import annotations

import errno
import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Literal

from anabranch._version import VERSION
from anabranch.checkpoints.location import MANIFEST, Place, above, log, number_of, open_place
from anabranch.checkpoints.lookup import left_behind, location_of
from anabranch.checkpoints.tensors import ByteSource, HashedSource, drain, read_all, read_tensors
from anabranch.errors import CheckpointError, MalformedMessage
from anabranch.merge.fragments import Layout
from anabranch.model import Float32

FORMAT = 1
THETA = "theta.safetensors"
MOMENTUM = "momentum.safetensors"
STATE = "state.msgpack"

_KEYS: dict[str, type] = {
    "release": str,
    "run": str,
    "timeline": str,
    "tokens": int,
    "versions": list,
    "layout": dict,
    "spec": dict,
    "files": dict,
}


Kept = Literal["all", "weights", "state"]
_KEPT_FILES = {"all": {THETA, MOMENTUM, STATE}, "weights": {THETA, STATE}, "state": {STATE}}


@dataclass(frozen=True)
class Restored:
    """The content of a checkpoint that was read and verified. Tensors that were not asked for are empty."""

    location: str
    manifest: dict[str, Any]
    layout: Layout
    thetas: list[Float32]  # per fragment: [size]
    momenta: list[Float32]
    state: bytes
    worker_weights: list[memoryview | None] = field(default_factory=list)  # as in `Version`; not saved
    claims: list[dict[Any, Any]] = field(default_factory=list)  # blob references of remote tensors, whose Θ is empty

    @property
    def description(self) -> dict[str, Any]:
        """Model metadata, if the checkpoint has any (`workers/model/description.py`)."""
        found = self.manifest.get("description")
        return found if isinstance(found, dict) else {}

    @property
    def tokens(self) -> int:
        """The run's merged tokens at this checkpoint."""
        return int(self.manifest["tokens"])


def read_checkpoint(where: str | Path, *, keeps: Kept = "all") -> Restored:
    """Read one: `where` is a checkpoint, or a run directory or folder of checkpoints (its newest complete one).

    CheckpointError if there is none, or if the one that was named is damaged; UsageError for an unusable URL.
    What it does not keep is verified nevertheless.
    """
    try:
        upper = above(where)
        if upper is not None:
            parent, name = upper
            place = open_place(parent)
            if name and place.size(name, MANIFEST) is not None:
                return _read_named(place, name, keeps)
        place = open_place(location_of(where))
        restored = newest(place, keeps=keeps)
        if restored is not None:
            return newest_left_behind(where, place, restored.manifest["run"], restored, keeps=keeps) or restored
        check_not_moved(where, place)
        restored = newest(open_place(where), keeps=keeps)
        if restored is not None:
            return restored
    except OSError as error:
        raise CheckpointError(f"{where}: cannot be read: {error}") from error
    raise CheckpointError(f"{where}: neither a checkpoint ({MANIFEST}) nor a run directory or folder that has one")


def newest(place: Place, *, keeps: Kept = "all") -> Restored | None:
    """The newest complete checkpoint; None if there is none at all. Damaged ones are skipped with a warning.

    CheckpointError if all are damaged, or if the newest was written by a later release: that is no damage, and
    something older must not quietly take its place. OSError if the place cannot be reached, for the same reason.

    If a live run prunes the checkpoints during reading, its newer ones are read instead.
    """
    names: list[str] = []
    while set(there := place.names()).difference(names):
        names = there
        restored = _newest_of(place, names, keeps)
        if restored is not None:
            return restored
    if names:
        raise CheckpointError(
            f"{place.where}: all of its {len(names)} checkpoints are damaged (see the warnings); restore one from a "
            "backup, or choose another folder to start over"
        )
    return None


def newest_left_behind(
    directory: str | Path, current: Place, run: str, than: Restored | None, *, keeps: Kept = "all"
) -> Restored | None:
    """Return the run's newest intact checkpoint in a former location, if it is further along `than` that one."""
    least = rank("0", than.manifest) if than is not None else ()
    found = [(rank("0", manifest), place, name) for place, name, manifest in earlier(directory, current, run)]
    for progress, place, name in sorted(found, key=lambda item: item[0], reverse=True):
        if progress > least and (restored := _newest_of(place, [name], keeps)) is not None:
            return restored
    return None


def earlier(directory: str | Path, current: Place, run: str | None) -> list[tuple[Place, str, dict[str, Any]]]:
    """List the complete checkpoints of a run (None: of any) in former locations, with their manifests."""
    found = []
    for place, name in left_behind(directory, current):
        with suppress(CheckpointError):
            manifest = load_manifest(place, name)
            if is_readable(manifest) and run in (None, manifest["run"]) and is_complete(place, name):
                found.append((place, name, manifest))
    return found


def check_not_moved(directory: str | Path, empty: Place) -> None:
    """Refuse to fall back on a former location, because the current one may merely be unmounted."""
    found = earlier(directory, empty, None)
    if found:
        place, name, _ = max(found, key=lambda item: rank(item[1], item[2]))
        raise CheckpointError(
            f"{directory} writes its checkpoints to {empty.where}, which has none: mount that location, or name an "
            f"older checkpoint such as {place.location(name)}"
        )


def _newest_of(place: Place, names: list[str], keeps: Kept) -> Restored | None:
    found: list[tuple[tuple[int, ...], str, dict[str, Any]]] = []
    for name in reversed(names):
        try:
            manifest = load_manifest(place, name)
        except CheckpointError as error:
            log.warning("checkpoint %s is not used: %s", place.location(name), error)
            continue
        if is_readable(manifest):
            found.append((rank(name, manifest), name, manifest))
        elif not found:
            raise too_new(place.location(name), manifest)
    for _, name, manifest in sorted(found, key=lambda item: item[0], reverse=True):
        try:
            return _read(place, name, manifest, keeps)
        except CheckpointError as error:
            log.warning("checkpoint %s is not used: %s", place.location(name), error)
    return None


def rank(name: str, manifest: dict[str, Any]) -> tuple[int, ...]:
    """Where in a run's history a checkpoint was made: a later timeline first, then more tokens, then the number.

    Not the number alone: a leader that stalled and was replaced may finish an old save under the highest one.
    """
    timeline = manifest["timeline"].partition("-")[0]
    return (int(timeline) if timeline.isdecimal() else -1, manifest["tokens"], number_of(name))


def load_manifest(place: Place, name: str) -> dict[str, Any]:
    """The manifest as far as this release knows it; of a later format only `format` and `release` are checked."""
    try:
        with place.open(name, MANIFEST) as file:
            manifest = json.loads(file.read())
    except FileNotFoundError, NotADirectoryError:
        raise CheckpointError(f"{MANIFEST} is missing: the checkpoint is incomplete or damaged") from None
    except ValueError as error:
        raise CheckpointError(f"{MANIFEST} is not JSON: {error}") from None
    if not isinstance(manifest, dict) or type(manifest.get("format")) is not int:
        raise CheckpointError(f"{MANIFEST} has no integer `format`: it is not a checkpoint manifest")
    if is_readable(manifest):
        for key, kind in _KEYS.items():
            if not isinstance(manifest.get(key), kind):
                raise CheckpointError(
                    f"{MANIFEST}: {key} = {manifest.get(key)!r:.100} is not of type {kind.__name__}"
                )
        for file_name in (THETA, MOMENTUM, STATE):
            _file_entry(manifest, file_name)
    return manifest


def is_readable(manifest: dict[str, Any]) -> bool:
    return bool(manifest["format"] <= FORMAT)


def is_complete(place: Place, name: str) -> bool:
    """A quick look: the manifest is there and all sizes fit. Digests are left to reading."""
    try:
        manifest = load_manifest(place, name)
        if is_readable(manifest):
            for file in manifest["files"]:
                _check_size(place, name, file, manifest)
    except CheckpointError:
        return False
    return True


def verify(place: Place, name: str) -> None:
    """CheckpointError if anything in the checkpoint is not as its manifest says."""
    manifest = load_manifest(place, name)
    for file in manifest["files"]:
        _verified(place, name, file, manifest, drain)


def _read_named(place: Place, name: str, keeps: Kept) -> Restored:
    location = place.location(name)
    try:
        manifest = load_manifest(place, name)
        if is_readable(manifest):
            return _read(place, name, manifest, keeps)
    except CheckpointError as error:
        raise CheckpointError(f"{location} is damaged: {error}") from None
    raise too_new(location, manifest)


def _read(place: Place, name: str, manifest: dict[str, Any], keeps: Kept) -> Restored:
    try:
        layout = Layout.from_wire(manifest["layout"])
    except MalformedMessage as error:
        raise CheckpointError(f"{MANIFEST}: {error}") from None
    if len(manifest["versions"]) != len(layout.fragments):
        raise CheckpointError(
            f"{MANIFEST}: {len(manifest['versions'])} versions for {len(layout.fragments)} fragments"
        )
    for file in manifest["files"]:  # all sizes first: a truncated file is found before the others are read
        _check_size(place, name, file, manifest)
    verified = partial(_verified, place, name)
    tensors = partial(read_tensors, layout=layout)
    files = _KEPT_FILES[keeps]
    thetas = verified(THETA, manifest, tensors) if THETA in files else []
    momenta = verified(MOMENTUM, manifest, tensors) if MOMENTUM in files else []
    state = verified(STATE, manifest, lambda source: read_all(source, manifest["files"][STATE]["bytes"]))
    for file in manifest["files"].keys() - files:
        verified(file, manifest, drain)
    return Restored(place.location(name), manifest, layout, thetas, momenta, state)


def _verified[T](place: Place, name: str, file: str, manifest: dict[str, Any], read: Callable[[ByteSource], T]) -> T:
    """Return the result of `read`, after verifying the file's size and digest."""
    _check_size(place, name, file, manifest)
    try:
        with place.open(name, file) as opened:
            source = HashedSource(opened)  # type: ignore[arg-type]
            result = read(source)
            drain(source)
    except CheckpointError as error:
        raise CheckpointError(f"{file} {error}") from None
    except FileNotFoundError:
        raise CheckpointError(f"{file} is missing") from None
    except OSError as error:
        if error.errno != errno.EIO:  # A disk error means damage, but a network error may pass.
            raise
        raise CheckpointError(f"{file} cannot be read: {error}") from error
    if source.hexdigest() != manifest["files"][file]["sha256"]:
        raise CheckpointError(f"{file} is damaged: its SHA-256 does not match {MANIFEST}")
    return result


def _check_size(place: Place, name: str, file: str, manifest: dict[str, Any]) -> None:
    expected = _file_entry(manifest, file)["bytes"]
    found = place.size(name, file)
    if found is None:
        raise CheckpointError(f"{file} is missing")
    if found != expected:
        raise CheckpointError(f"{file} has {found} bytes, {MANIFEST} says {expected}")


def _file_entry(manifest: dict[str, Any], file: str) -> dict[str, Any]:
    entry = manifest["files"].get(file)
    plain = isinstance(file, str) and "/" not in file and not file.startswith(".")
    if plain and isinstance(entry, dict) and isinstance(entry.get("sha256"), str) and type(entry.get("bytes")) is int:
        return entry
    raise CheckpointError(f"{MANIFEST}: files has no {file!r} with `sha256` and `bytes`")


def too_new(location: str, manifest: dict[str, Any]) -> CheckpointError:
    return CheckpointError(
        f"{location} has format {manifest['format']}, this release ({VERSION}) reads formats up to {FORMAT}: "
        f"upgrade to release {manifest.get('release', '(unknown)')} or later"
    )
