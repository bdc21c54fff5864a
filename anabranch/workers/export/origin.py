"""Finds the files of a run's base model, on this machine or on the hub."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from anabranch._util import values
from anabranch.checkpoints.reading import Restored
from anabranch.workers.model.revision import pinned_revision

CONFIG = "config.json"


def base_names(restored: Restored) -> list[str]:
    """List the model's folders or hub names, as given by the task and by the first worker."""
    named = restored.manifest["spec"].get("task", {}).get("options", {}).get("model")
    return [name for name in (named, restored.description.get("name")) if isinstance(name, str) and name]


def local_base(restored: Restored) -> Path | None:
    """The base model's folder, if it is on this machine."""
    places = [values.folder(name) for name in base_names(restored)]
    return next((place for place in places if (place / CONFIG).is_file()), None)


def from_hub(restored: Restored, files: Sequence[str], names: Sequence[str] | None = None) -> Path | None:
    """A folder with these files of the first of `names` that the hub has. The default is the base model."""
    if names is None:
        names = base_names(restored)
    for name in names:
        with suppress(Exception):  # a network error, hub error or invalid name
            from huggingface_hub import snapshot_download

            revision = pinned_revision(restored.description, name)
            return Path(snapshot_download(name, revision=revision, allow_patterns=list(files)))
    return None


def folder_of(restored: Restored, name: str, files: Sequence[str]) -> Path | None:
    """The local folder `name`, or else a folder with these files of the hub model `name`."""
    place = values.folder(name)
    if place.is_dir():
        return place
    return from_hub(restored, files, [name])


def has_weights(folder: Path) -> bool:
    return any(folder.glob("*.safetensors")) or any(folder.glob("pytorch_model*.bin"))
