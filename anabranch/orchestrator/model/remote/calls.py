"""What a leader asks of the processes that merge for it, and what they answer: entries of two kinds of streams.

Each process reads a stream of its own. All of them write to one that the leader reads, at least once in `BEAT_S`.
Both sides are of one release, so these records have no versions.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal, NamedTuple

from anabranch.merge.version_parts import Part
from anabranch.orchestrator.core.events import Offer
from anabranch.queue.protocol.messages import Claim, Contribution, pack, unpack

BEAT_S = 0.5
SILENT_S = 2.5  # a process that says nothing for so long is gone; trouble is said within three seconds
KEPT = 1000  # entries of a stream, about
UNHEARD_S = 60  # what nobody read by then is gone
FIELD = "m"

What = Literal["fetch", "drop", "merge", "install", "upload", "leave"]


class Call(NamedTuple):
    """By a leader. `term`: its fencing token; `number`: of the answer, 0 if none is expected."""

    term: str
    number: int
    what: What
    about: list[Any]


class Said(NamedTuple):
    """By a process that merges. `number`: of the call that it answers; 0: it is there, and at work on the calls in
    `answer`; -1: it leaves."""

    name: str
    release: str
    number: int = 0
    answer: Any = ()
    wrong: str = ""  # with a payload: the error's class, and its words as the answer


def packed(record: Call | Said) -> dict[str, bytes]:
    """An entry's fields."""
    return {FIELD: pack(list(record))}


def call_of(fields: Mapping[bytes, bytes]) -> Call:
    return Call(*unpack(fields[FIELD.encode()]))


def said_of(fields: Mapping[bytes, bytes]) -> Said:
    return Said(*unpack(fields[FIELD.encode()]))


def offer_record(offer: Offer) -> list[Any]:
    return [offer.sender, offer.entry, offer.message.model_dump()]


def offer_of(record: list[Any]) -> Offer:
    sender, entry, message = record
    return Offer(sender, entry, Contribution.model_validate(message))


def claims_record(claims: Mapping[Part, Claim]) -> dict[str, Any]:
    return {part: claim.model_dump() for part, claim in claims.items()}


def claims_of(record: Mapping[Part, Any]) -> dict[Part, Claim]:
    return {part: Claim.model_validate(claim) for part, claim in record.items()}
