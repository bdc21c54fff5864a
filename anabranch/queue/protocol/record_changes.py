"""Large records that are stored every second, though little of them changes.

A record is stored as a whole, and beside it, under `new:<field>`, what is different by now. That carries the whole
one's digest: whoever finds another whole one, as of a leader that knows nothing of this, leaves it aside.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from blake3 import blake3

from anabranch.errors import MalformedMessage
from anabranch.queue.protocol.messages import pack, unpack

NEW_PREFIX = "new:"
WHOLE_EVERY_S = 60.0  # even if nothing but figures has changed: the release before reads nothing else
_LITTLE = 2  # if more than one byte in so many is new, all are written


@dataclass(frozen=True)
class _Whole:
    value: Any
    data: bytes
    at: float


class Records:
    """What one writer has stored of each record."""

    def __init__(self, pack_record: Callable[[Any], bytes]) -> None:
        self._pack = pack_record
        self._whole: dict[str, _Whole] = {}

    def fields(self, name: str, value: Any, now: float, *, whole: bool) -> dict[str, bytes]:
        """The fields to store so that `latest` finds this value. `whole`: store it as a whole."""
        stored = self._whole.get(name)
        if not whole and stored is not None and now - stored.at < WHOLE_EVERY_S:
            new = self._pack([_digest(stored.data), difference(stored.value, value)])
            if len(new) * _LITTLE < len(stored.data):
                return {name: stored.data, NEW_PREFIX + name: new}  # what is there already is not written again
        stored = self._whole[name] = _Whole(value, self._pack(value), now)
        return {name: stored.data}

    def forget(self, name: str) -> list[str]:
        """The fields of a record that is to be deleted."""
        self._whole.pop(name, None)
        return [name, NEW_PREFIX + name]


def latest(fields: Mapping[bytes, bytes | None], name: str) -> bytes | None:
    """A record as it is now; None if it is not there. `fields`: of the hash, those of this name at least."""
    data, new = fields.get(name.encode()), fields.get((NEW_PREFIX + name).encode())
    if data is None or new is None:
        return data
    try:
        digest, changes = unpack(new)
        return data if digest != _digest(data) else pack(applied(unpack(data), changes))
    except (MalformedMessage, LookupError, TypeError, ValueError):  # the whole one stands for itself
        return data


def difference(old: Any, new: Any) -> Any:
    """What changed between two values: a map where both have the same keys, a list with the new value where something
    else changed."""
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
