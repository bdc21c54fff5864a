"""Messages between a leader and its mergers.

Each merger reads requests from its own stream. All mergers report on one shared stream, at least every `BEAT_S`.
Both sides run the same release, so messages are unversioned msgpack arrays with the fields in declaration order.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from pydantic import BaseModel, TypeAdapter

from anabranch._util.adapters import adapter_for
from anabranch.merge.version_parts import Part
from anabranch.orchestrator.core.events import Unread
from anabranch.queue.protocol.messages import Claim, Contribution, pack, unpack

BEAT_S = 0.5
SILENT_S = 2.5  # heartbeat timeout, chosen so that a lost merger is reported within three seconds
KEPT = 1000  # approximate maximum length of a stream
STREAM_TTL_S = 60
FIELD = b"m"
# These are sent in the place of a request number.
_HEARTBEAT = 0
_LEAVING = -1


class FetchRequest(NamedTuple):
    """Asks a merger to verify and buffer a contribution. It returns the norm, agreement and twin of `Fetched`."""

    sender: str
    entry: bytes
    message: Contribution


class DropRequest(NamedTuple):
    """Tells a merger to discard a worker's buffered update."""

    sender: str
    entry: bytes


class MergeRequest(NamedTuple):
    """Asks a merger for a fragment's next version. It names all inputs, as the merger may be new to the fragment."""

    round: int
    fragment: int
    base: int
    parts: list[tuple[str, bytes, Contribution, float]]  # sender, entry, message, weight
    before: dict[Part, Claim]
    last: bool = False
    averaged: bool = False
    share: float = 1.0
    plain: bool = False
    orthogonal: bool = False


class InstallRequest(NamedTuple):
    """Tells a merger to make a round's result the current version of its fragment."""

    fragment: int
    round: int
    base: int


class UploadRequest(NamedTuple):
    """Asks a merger to upload a version's lost blobs again. The result is whether it had the version."""

    claims: dict[Part, Claim]
    only: list[Part] | None


class ReleaseRequest(NamedTuple):
    """Tells a merger to free a fragment."""

    fragment: int  # now assigned to another merger


class MergeResult(NamedTuple):
    claims: dict[Part, Claim] | None  # None if the merge failed
    reason: str = ""
    unread: Sequence[Unread] = ()


class Heartbeat(NamedTuple):
    busy: Sequence[int] = ()  # numbers of the requests in progress


class Leaving(NamedTuple):
    """A merger's message to the synchronizer that it is shutting down."""


class Reply(NamedTuple):
    """A merger's answer to one of the leader's requests."""

    number: int
    result: Any  # depends on the request; the error message if `error` is set
    error: str = ""  # the class name of a `PayloadError`


Request = FetchRequest | DropRequest | MergeRequest | InstallRequest | UploadRequest | ReleaseRequest
Report = Heartbeat | Leaving | Reply

_KINDS: dict[type[Request], str] = {
    FetchRequest: "fetch",
    DropRequest: "drop",
    MergeRequest: "merge",
    InstallRequest: "install",
    UploadRequest: "upload",
    ReleaseRequest: "leave",
}
_REQUESTS: dict[str, TypeAdapter[Request]] = {kind: adapter_for(request) for request, kind in _KINDS.items()}
_MERGE_RESULT = adapter_for(MergeResult)


def encode_request(term: str, number: int, request: Request) -> bytes:
    """`term` is the leader's fencing token. `number` identifies the reply, and 0 asks for none."""
    return pack([term, number, _KINDS[type(request)], _plain(request)])


def decode_request(fields: Mapping[bytes, bytes]) -> tuple[str, int, Request]:
    term, number, kind, arguments = unpack(fields[FIELD])
    return term, number, _REQUESTS[kind].validate_python(arguments)


def encode_report(name: str, release: str, report: Report) -> bytes:
    if not isinstance(report, Reply):
        if isinstance(report, Heartbeat):
            report = Reply(_HEARTBEAT, report.busy)
        else:
            report = Reply(_LEAVING, ())
    return pack([name, release, *_plain(report)])


def decode_report(fields: Mapping[bytes, bytes]) -> tuple[str, str, Report]:
    name, release, number, result, error = unpack(fields[FIELD])
    if number == _HEARTBEAT:
        return name, release, Heartbeat(result)
    return name, release, Leaving() if number == _LEAVING else Reply(number, result, error)


def decode_merge_result(result: Sequence[Any]) -> MergeResult:
    return _MERGE_RESULT.validate_python([*result[:2], result[2:]])


def _plain(value: Any) -> Any:
    match value:
        case BaseModel():
            return value.model_dump()
        case MergeResult(claims, reason, unread):
            return _plain([claims, reason, *unread])
        case dict():
            return {key: _plain(item) for key, item in value.items()}
        case list() | tuple():
            return [_plain(item) for item in value]
    return value
