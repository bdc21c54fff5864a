"""Remembers the files that launches have brought back, so that a later launch need not upload them."""

from __future__ import annotations

import hashlib
import itertools
import json
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from anabranch._util.system import locks
from anabranch.hook.file_stamps import stamp
from anabranch.host.run_setup.run_directory import RunDirectory

OURS = ".anabranch"
FILE = "returned.json"
MAX_ENTRIES = 2000  # of an unsent folder that its digest covers


def read(root: Path) -> dict[str, list[int]]:
    """Return each file's stamp at its arrival. Without the list, a launch only uploads more."""
    with suppress(OSError, ValueError, TypeError, RecursionError):
        return dict(json.loads((root / OURS / FILE).read_bytes()))
    return {}


def add(root: Path, names: Iterable[str]) -> None:
    """Record that these files have just arrived."""
    ours = RunDirectory(root / OURS)
    stamps = {name: stamp((root / name).lstat()) for name in names}
    with locks.held(ours.path / "lock"):
        ours.write(FILE, json.dumps(read(root) | stamps))


def unsent_digests(root: Path, ignored: Iterable[str], returned: Mapping[str, list[int]]) -> dict[str, str]:
    """Digest what the user has done to the paths that are not sent. An untouched path gets "".

    A machine keeps its downloads only while these digests stay the same. The arrival of a result changes none of
    them, but its deletion does.
    """
    digests = {}
    for name in ignored:
        files = itertools.islice(_stamps(root, name), MAX_ENTRIES)
        touched = [(its_name, its_stamp) for its_name, its_stamp in files if returned.get(its_name) != its_stamp]
        digests[name] = _digest(touched) if touched else ""
    for name, its_stamp in returned.items():
        if not os.path.lexists(root / name):
            digests[name] = _digest(its_stamp)
    return digests


def _stamps(root: Path, name: str) -> Iterator[tuple[str, list[int]]]:
    with suppress(OSError):
        path = root / name
        if path.is_symlink() or not path.is_dir():
            yield name, stamp(path.lstat())
            return
        for child in sorted(os.listdir(path)):
            yield from _stamps(root, f"{name}/{child}")


def _digest(value: object) -> str:
    return hashlib.sha256(ascii(value).encode()).hexdigest()[:12]
