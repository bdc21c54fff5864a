"""Resolves a dataset name or repository, with its config and split, to a local file by means of `datasets`."""

from __future__ import annotations

import json
import re
from importlib import import_module
from pathlib import Path
from typing import Any

from anabranch._util.files import replacing
from anabranch._util.values import folder
from anabranch.errors import UsageError
from anabranch.workers.data.records import RECORDS, without_nulls
from anabranch.workers.data.text_files import TEXT_SUFFIXES
from anabranch.workers.data.tokens import cache_folder

HUB_NAME = re.compile(r"[\w.-]+/[\w.-]+")


def locate(name: str, config: str, split: str, max_bytes: int) -> Path:
    """Return the path of ordinary files, or a cached JSON Lines copy of a repository's split."""
    place = folder(name)
    if place.is_file() and (config or split):
        raise UsageError(f"{place} is a single file without the config or split {config or split!r}: name its folder")
    local = place.is_dir() and (config or split or is_repository(place))
    if not local and not is_on_hub(name):
        return place
    try:
        datasets = import_module("datasets")
        if _is_saved(place):
            found = datasets.load_from_disk(str(place))
            if split or isinstance(found, dict):
                found = found[split or "train"]
        else:
            found = datasets.load_dataset(str(place) if local else name, config or None, split=split or "train")
        return _copy(found, max_bytes)
    except Exception as error:  # the hub, the network and each file format have their own exceptions
        if local:
            what = "cannot be loaded"
        else:
            what = "is not a local file or folder, and cannot be loaded from the hub"
        raise UsageError(
            f"the dataset {name} {what} (task.options.data_config = {config!r}, split {split or 'train'!r}): "
            f"{type(error).__name__}: {' '.join(str(error.__cause__ or error).split()):.400}"
        ) from error


def is_on_hub(name: str) -> bool:
    """Whether the name has the form owner/name and is not a local path."""
    place = folder(name)
    return (
        bool(HUB_NAME.fullmatch(name)) and not place.exists() and place.suffix.lower() not in RECORDS | TEXT_SUFFIXES
    )


def is_repository(place: Path) -> bool:
    """Whether a folder can only be read with `datasets`."""
    return _is_saved(place) or _declares_configs(place / "README.md")


def _is_saved(place: Path) -> bool:
    return (place / "dataset_dict.json").is_file() or (
        (place / "state.json").is_file() and any(place.glob("*.arrow"))
    )


def _declares_configs(card: Path) -> bool:
    return card.is_file() and re.search(rb"^configs:", card.read_bytes(), re.MULTILINE) is not None


def _copy(dataset: Any, max_bytes: int) -> Path:
    """Cache a dataset's first `max_bytes` as JSON lines, and return that file."""
    path = cache_folder() / f"{dataset._fingerprint}-{max_bytes}" / "rows.jsonl"
    if not path.is_file():
        path.parent.mkdir(parents=True, exist_ok=True)
        with replacing(path) as file:
            for record in dataset:
                beyond = file.tell() > max_bytes  # one more row lets the reader report the limit
                file.write(json.dumps(without_nulls(record), ensure_ascii=False, default=str).encode() + b"\n")
                if beyond:
                    break
    return path
