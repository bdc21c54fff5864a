"""Keeps the launcher's description of the project in a worker's own folder, so that it crosses the link once.

`inputs/supply.py` lists its fields. The stamps of the data are a part of their own, since they are many and
rarely change. The launcher names that part by its digest, and sends it only if the worker lacks it.
"""

from __future__ import annotations

import base64
import hashlib
import json
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Any

from anabranch._util.files import write_atomically

_PROJECT = "manifest.json"
_DATA = "manifest-data"


def pack(stamps: dict[str, list[int]]) -> str:
    """Compress the stamps of the data files into a text."""
    return base64.b64encode(zlib.compress(json.dumps(stamps).encode(), 1)).decode()


def digest_of(packed: str) -> str:
    return hashlib.sha256(packed.encode()).hexdigest()


def store(place: str, project: dict[str, Any], packed: str) -> bool:
    """Return False if `packed` is empty, and no worker of the machine has the data that `project` names."""
    own = Path(place, _DATA)
    own.parent.mkdir(parents=True, exist_ok=True)
    for file in () if packed else own.parents[1].glob(f"*/{_DATA}"):
        with suppress(OSError):
            text = file.read_text()
            if digest_of(text) == project["data_digest"]:
                packed = text
    if packed:
        write_atomically(own, packed)
        Path(place, _PROJECT).write_text(json.dumps(project))
    return bool(packed)


def read(place: str, *, with_data: bool = True) -> dict[str, Any]:
    """Return the description. `unshared` has the files that are no data, of which each worker gets its own copy."""
    project = dict(json.loads(Path(place, _PROJECT).read_bytes()))
    project["data"] = read_data(place) if with_data else {}
    project["files"] = project["data"] | project["unshared"]
    return project


def read_data(place: str) -> dict[str, list[int]]:
    """Return the stamps of the data files, as `pack` has stored them."""
    return dict(json.loads(zlib.decompress(base64.b64decode(Path(place, _DATA).read_bytes()))))


def stored_ns(place: str) -> int:
    """Return the time at which the script's latest start was prepared, by the clock of the file system."""
    return Path(place, _PROJECT).stat().st_mtime_ns
