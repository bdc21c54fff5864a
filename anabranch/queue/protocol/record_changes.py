"""Incremental storage of large records that change slightly every second.

A diff is stored under `new:<field>` with the digest of the full record. Readers ignore it if the digest differs, as
it does once the full record was written again.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from blake3 import blake3

from anabranch.errors import MalformedMessage
from anabranch.queue.protocol.messages import pack, unpack

NEW_PREFIX = "new:"
_LITTLE = 2  # write the full record unless the diff is this many times smaller


@dataclass(frozen=True)
class _LastFullRecord:
    value: Any
    data: bytes


class RecordChanges:
    """Encodes large, slowly changing records as diffs against the last full value that this writer has stored."""

    def __init__(self, pack_record: Callable[[Any], bytes]) -> None:
        self._pack = pack_record
        self._whole: dict[str, _LastFullRecord] = {}

    def fields(self, name: str, value: Any, *, whole: bool) -> dict[str, bytes]:
        """The fields to store so that `latest` finds this value. `whole`: store it as a whole."""
        stored = self._whole.get(name)
        if not whole and stored is not None:
            new = self._pack([_digest(stored.data), difference(stored.value, value)])
            if len(new) * _LITTLE < len(stored.data):
                return {name: stored.data, NEW_PREFIX + name: new}  # the writer skips unchanged fields
        stored = _LastFullRecord(value, self._pack(value))
        self._whole[name] = stored
        return {name: stored.data}

    def forget(self, name: str) -> list[str]:
        """The fields of a record that is to be deleted."""
        self._whole.pop(name, None)
        return [name, NEW_PREFIX + name]


def latest(fields: Mapping[bytes, bytes | None], name: str) -> bytes | None:
    """Return a record with its diff applied, or None if it is missing from the hash `fields`."""
    data = fields.get(name.encode())
    new = fields.get((NEW_PREFIX + name).encode())
    if data is None or new is None:
        return data
    try:
        digest, changes = unpack(new)
        if digest != _digest(data):
            return data
        return pack(applied(unpack(data), changes))
    except MalformedMessage, LookupError, TypeError, ValueError:  # the full record is valid without the diff
        return data


def difference(old: Any, new: Any) -> Any:
    """Compute a diff: a map of changes for containers with equal keys, or else the new value in a list."""
    if isinstance(old, dict) and isinstance(new, dict) and old.keys() == new.keys():
        return {key: difference(old[key], new[key]) for key in old if old[key] != new[key]}
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        return {at: difference(a, b) for at, (a, b) in enumerate(zip(old, new, strict=True)) if a != b}
    return [new]


def applied(old: Any, changes: Any) -> Any:
    """The inverse of `difference`: the new value."""
    if isinstance(changes, list):
        return changes[0]
    for key, change in changes.items():
        old[key] = applied(old[key], change)
    return old


def _digest(data: bytes) -> bytes:
    return blake3(data).digest(8)
