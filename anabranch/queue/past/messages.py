"""What holders and late workers tell each other.

A late worker puts a `SnapshotRequest` into a key of its own, and a holder answers in one of its own. Both are among
the payloads' keys, which is all that an invitation may write.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from pydantic import BaseModel, Field, ValidationError

from anabranch.errors import MalformedMessage
from anabranch.queue.protocol.messages import Claim, unpack

TTL_S = 60
MAX_PIECE_BYTES = 1 << 24

_PAUSE_FACT = re.compile(r"pause at (\d{1,18})")


class RecordedPause(NamedTuple):
    """Identifies the weights that the model had when an evaluation or a save began.

    Attributes:
        checksum: That of the model's parameters.
        is_merged: Whether the host had the same ones.
        copies: The numbers of the model's copies that the script had changed by then.
    """

    checksum: int
    is_merged: bool
    copies: list[int]


def pause_fact(position: int) -> str:
    """Return the key of the fact by which a worker says that its script has the weights of a pause."""
    return f"pause at {position}"


def position_of(fact: str) -> int | None:
    """Return the position in the key of a `pause_fact`, or None for any other key."""
    found = _PAUSE_FACT.fullmatch(fact)
    return int(found[1]) if found else None


class SnapshotRequest(BaseModel):
    """A late worker's request for a piece of earlier weights. Without a `holder`, it asks all what they have."""

    id: str
    holder: str = ""
    position: int = 0
    start: int = Field(default=0, ge=0)
    count: int = Field(default=0, ge=0, le=MAX_PIECE_BYTES)


class SnapshotReply(BaseModel):
    id: str
    sizes: list[tuple[int, int]] = []  # the position and the bytes of each snapshot
    piece: Claim | None = None


def parse[M: BaseModel](kind: type[M], data: object) -> M | None:
    """Return None for a missing or damaged value."""
    if not isinstance(data, bytes):
        return None
    try:
        return kind.model_validate(unpack(data))
    except MalformedMessage, ValidationError:
        return None
