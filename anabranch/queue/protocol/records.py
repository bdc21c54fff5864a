"""Readers for the shared records in `spec`, `state` and the event log."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from pydantic import ValidationError

from anabranch._version import VERSION
from anabranch.errors import CommandRefused, MalformedMessage, SchemaMismatch, SpecError
from anabranch.merge.fragments import Layout
from anabranch.queue.client.connection import OUTAGE, settle, whole_cluster
from anabranch.queue.client.url import without_secret
from anabranch.queue.protocol.keys import BROADCAST_FIELD, HEAD_FIELD, SPECS, Keys, fragment_field, own_field, run_of
from anabranch.queue.protocol.messages import (
    FIRST_SCHEMA,
    SCHEMA,
    STATE_LIMIT,
    Claim,
    FragmentHead,
    Head,
    Message,
    Own,
    decode,
    pack,
    unpack,
)
from anabranch.spec import AUTO, RunSpec, parse_stored

if TYPE_CHECKING:
    from redis.asyncio import Redis


RUNS_NAMED = 12  # in an error
NODE_S = 3.0  # timeout per cluster node; callers that wait for a run poll repeatedly

#: Errors that parsing an arbitrarily damaged record can raise.
DAMAGE = (ArithmeticError, AttributeError, LookupError, RecursionError, TypeError, ValueError)


def error_summary(error: BaseException) -> str:
    """Summarize a parsing error."""
    return f"{type(error).__name__} {' '.join(str(error).split()):.200}"


@dataclass(frozen=True)
class RunRecord:
    """The run's definition, stored under the key `spec`."""

    spec: RunSpec
    layout: Layout | None  # None until the initial model exists
    schema: int = SCHEMA  # of the synchronizer that wrote this
    release: str = VERSION  # of that synchronizer
    payloads: str = ""  # the optional payload server (`RunUrl.beside`)
    description: Mapping[str, Any] = field(default_factory=dict)  # metadata that came with the initial model
    extra_slots: tuple[int, ...] = ()  # additional payload slots on a cluster (`cluster.spread_slots`)
    job: int = 1  # A host gives the run's name to one job after another.
    dropped: tuple[str, ...] = ()  # the names that were banned when this job began

    @property
    def is_of_this_release(self) -> bool:
        return (self.release, self.schema) == (VERSION, SCHEMA)

    def defines_same(self, other: RunRecord) -> bool:
        """Whether both records are of one job, and have the same immutable settings."""
        return self.job == other.job and self.spec.hash == other.spec.hash

    def pack(self) -> bytes:
        return pack(
            {
                "schema": self.schema,  # Every release reads these two first, so that it can name the one to install.
                "release": self.release,
                "spec": self.spec.model_dump(mode="json"),
                "layout": self.layout.to_wire() if self.layout is not None else None,
                "payloads": without_secret(self.payloads),
                "description": dict(self.description),
                "homes": list(self.extra_slots),
                "job": self.job,
                "dropped": list(self.dropped),
            }
        )

    @classmethod
    def unpack(cls, data: bytes) -> RunRecord:
        """Raises `SchemaMismatch` for the record of a later release, and `MalformedMessage` for a damaged one."""
        try:
            value = unpack(data)
            if not FIRST_SCHEMA <= value["schema"] <= SCHEMA:
                raise other_release(value["release"])
            value = _migrate(value)
            return cls(
                spec=parse_stored(value["spec"]),
                layout=Layout.from_wire(value["layout"]) if value["layout"] is not None else None,
                schema=value["schema"],
                release=value["release"],
                payloads=str(value["payloads"]),
                description=dict(value["description"]),
                extra_slots=tuple(map(int, value["homes"])),
                job=int(value["job"]),
                dropped=tuple(map(str, value["dropped"])),
            )
        except (*DAMAGE, SpecError) as error:
            raise MalformedMessage(f"the stored definition is damaged: {error_summary(error)}") from None


def _migrate(stored: dict[str, Any]) -> dict[str, Any]:
    """Give a stored `RunRecord` its present form. Up to schema 17, it kept some settings apart, under `newer`."""
    record: dict[str, Any] = {"payloads": "", "description": {}, "homes": [], "job": 1, "dropped": [], **stored}
    newer = record.pop("newer", {})
    if newer.pop("merge.weighting.auto", False):
        newer["merge.weighting"] = AUTO
    for key, value in newer.items():
        section, name = key.split(".")
        record["spec"].setdefault(section, {})[name] = value
    return record


def other_release(release: str) -> SchemaMismatch:
    """Return the error with which this process stops if its run has another release."""
    return SchemaMismatch(
        f"the run has anabranch {release}, but this is anabranch {VERSION}: install release {release} here, or stop "
        "the run and upgrade all of its machines"
    )


@dataclass(frozen=True)
class FragmentRecord:
    """The version number and blob references with which a worker downloads one fragment of the global model."""

    version: int
    theta: Claim
    timeline: str = ""
    difference: Claim | None = None  # from the previous version, if it was broadcast


@dataclass(frozen=True)
class RunView:
    """The run's stored state as one member reads it: the status, the fragments' versions and its own record."""

    head: Head
    fragments: tuple[FragmentRecord, ...]  # empty until the initial model exists
    own: Own | None  # None: no such incarnation (any more)
    broadcast: int  # number of the last entry


def pack_claim(claim: Claim) -> bytes:
    return pack(claim.model_dump())


def unpack_claim(data: bytes) -> Claim:
    """The inverse of `pack_claim`; `MalformedMessage` if damaged."""
    try:
        return Claim.model_validate(unpack(data))
    except ValidationError as error:
        raise MalformedMessage(f"a blob reference is damaged: {error}") from None


def read_record[M: Message](kind: type[M], data: bytes | None, run: str) -> M:
    """A message that the leader stored; `MalformedMessage` if it is gone or another one."""
    message = decode(data, run, STATE_LIMIT) if data is not None else None
    if not isinstance(message, kind):
        raise MalformedMessage(f"state holds no {kind.type} where one should be")
    return message


async def read_event_log(redis: Redis, keys: Keys, after: int, page: int = 1000) -> list[dict[str, Any]]:
    """Return the server's events whose id is above `after`, oldest first."""
    newest_first: list[dict[str, Any]] = []
    end = "+"
    while True:
        entries: Any = await redis.xrevrange(keys.event_log, max=end, count=page)
        for _, fields in entries:
            event = read_event(fields)
            if event is None:
                continue
            if event["id"] <= after:
                return newest_first[::-1]
            newest_first.append(event)
        if len(entries) < page:
            return newest_first[::-1]
        end = f"({entries[-1][0].decode()}"


async def look_back(
    redis: Redis, keys: Keys, before: str, limit: int, wanted: Callable[[dict[str, Any]], bool], page: int = 1000
) -> tuple[list[dict[str, Any]], str]:
    """Return up to `limit` matching events, newest first, and the `before` cursor for more ("" at the end)."""
    found: list[dict[str, Any]] = []
    end = f"({before}" if before else "+"
    while True:
        entries: Any = await redis.xrevrange(keys.event_log, max=end, count=page)
        for entry, fields in entries:
            event = read_event(fields)
            if event is not None and wanted(event):
                found.append(event)
                if len(found) == limit:
                    return found, entry.decode()
        if len(entries) < page:
            return found, ""
        end = f"({entries[-1][0].decode()}"


def read_event(fields: Mapping[bytes, bytes]) -> dict[str, Any] | None:
    """Decode an event, or return None if it is damaged. No decision depends on the event log."""
    with suppress(KeyError, MalformedMessage):
        event = unpack(fields[b"e"])
        if isinstance(event, dict) and isinstance(event.get("id"), int) and {"kind", "reason"} <= event.keys():
            return event
    return None


def read_status(data: bytes) -> dict[str, Any]:
    """Decode the stored status. Raises `MalformedMessage` if it is damaged."""
    status = unpack(data)
    if not isinstance(status, dict) or not {"phase", "members", "departed"} <= status.keys():
        raise MalformedMessage("the stored status is damaged: the leader stores another within a second")
    return status


async def read_run(redis: Redis, keys: Keys) -> RunRecord | None:
    data: Any = await redis.get(keys.spec)
    if data is None:
        return None
    record = RunRecord.unpack(data)
    settle(redis, record.extra_slots)
    if "://" in record.payloads:
        with suppress(CommandRefused):  # invited members use their own credentials there
            whole: Any = await redis.get(keys.payloads)
            if whole is not None and without_secret(whole.decode()) == record.payloads:
                return replace(record, payloads=whole.decode())
    return record


async def runs_there(redis: Redis) -> list[str]:
    """List the runs on all reachable nodes. Raises `CommandRefused` if SCAN is denied."""
    found = set()
    async with whole_cluster(redis, primaries=True) as servers:
        for server in servers:
            try:
                async with asyncio.timeout(NODE_S if len(servers) > 1 else None):
                    found |= {run_of(key.decode()) async for key in server.scan_iter(SPECS, count=1000)}
            except OUTAGE:
                if len(servers) == 1:
                    raise
    return sorted(found)


async def no_such_run(redis: Redis, run: str) -> str:
    """Format a missing-run message, listing the existing runs if permitted."""
    try:
        found = await runs_there(redis)
    except CommandRefused:  # SCAN is not permitted
        return f"no run {run!r} on this server"
    if found:
        there = f"there are: {', '.join(found[:RUNS_NAMED])}"
    else:
        there = "there is none"
    return f"no run {run!r} on this server; {there}"


def _number(data: bytes | None) -> int:
    try:
        return int(data or b"0")
    except ValueError:
        raise MalformedMessage(f"the number of the last broadcast entry is {data!r:.40}") from None


async def read_view(
    redis: Redis, keys: Keys, fragments: int, incarnation: int, nonce: bytes | None = None
) -> RunView | None:
    """Read `state` atomically, or return None before the first write.

    `own` is None if its nonce differs: an incarnation number can be reused after the server loses writes.
    """
    names = [HEAD_FIELD, BROADCAST_FIELD, own_field(incarnation), *map(fragment_field, range(fragments))]
    found: list[Any] = await redis.hmget(keys.state, names)
    head_data, broadcast, own_data, *fragment_data = found
    if head_data is None:
        return None
    head = read_record(Head, head_data, keys.run)
    if own_data is not None:
        own = read_record(Own, own_data, keys.run)
    else:
        own = None
    initialized = bool(fragment_data) and fragment_data[0] is not None
    if initialized:
        heads = [read_record(FragmentHead, data, keys.run) for data in fragment_data]
    else:
        heads = []
    return RunView(
        head,
        tuple(FragmentRecord(item.version, item.claim, head.timeline) for item in heads),
        own if own is not None and nonce in (None, own.nonce) else None,
        _number(broadcast),
    )
