"""Reading and validation of the stored run, and comparison of run definitions."""

from __future__ import annotations

from collections.abc import Awaitable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from anabranch.errors import CommandRefused, MalformedMessage, MessageError, SpecError
from anabranch.merge.fragments import Layout
from anabranch.merge.version_parts import Part
from anabranch.orchestrator.core.ledger import COLUMNS, Account
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.core.stored_state import restore
from anabranch.orchestrator.model.global_model import GlobalModel
from anabranch.orchestrator.model.version import LEADERS
from anabranch.queue.client.cluster import spread_slots
from anabranch.queue.client.connection import known_slots, primaries_of, settle
from anabranch.queue.protocol import messages, records
from anabranch.queue.protocol.keys import (
    CORE_FIELD,
    HEAD_FIELD,
    SERVER_FIELD,
    Keys,
    fragment_field,
    leaders_field,
    member_field,
)
from anabranch.queue.protocol.record_changes import latest
from anabranch.queue.protocol.records import RunRecord, read_run
from anabranch.spec import RunSpec

if TYPE_CHECKING:
    from redis.asyncio import Redis

    from anabranch.queue.client.scripts import FencedWriter


@dataclass
class Stored:
    """A run's definition and state as read from Redis. The state is empty if the run does not exist."""

    state: State
    record: RunRecord
    run_id: str | None = None  # the server instance that the last leader wrote to
    broadcast: int = 0  # number of the last entry
    members: tuple[int, ...] = ()  # incarnations that have a record
    claims: tuple[messages.Claim, ...] = ()  # blobs that it names
    damage: str | None = None  # why it is unreadable; the state is then empty
    redefined: str | None = None  # how the definition differs from what members know


async def read_stored(
    redis: Redis, keys: Keys, spec: RunSpec | None, nonce: str, now: float, *, may_change: bool = False
) -> Stored:
    """Read or create a run. Unreadable data is reported as `damage`.

    A setting that `spec` does not name keeps its stored value, and so does a mutable one. If `spec` names another
    value for an immutable setting, this raises `SpecError`, unless `may_change` is set and there is no model yet.
    """
    found = await _read_stored(redis, keys, spec, nonce, now)
    stored = found.record.spec
    state = found.state
    if spec is None or (key := spec.conflict_with(stored)) is None:
        return found
    has_begun = found.record.layout is not None or state.initialized or state.orphaned
    if not may_change or has_begun or found.damage is not None:
        check_same(keys.run, spec, stored)
    state.spec = spec.applied_to(stored)
    why = f"the run's definition was changed before it had a model: {_difference(key, spec, stored, 'now', 'before')}"
    return replace(found, record=replace(found.record, spec=state.spec), redefined=why)


async def _read_stored(redis: Redis, keys: Keys, spec: RunSpec | None, nonce: str, now: float) -> Stored:
    found: list[str] = []
    record = await _read(read_run(redis, keys), found)
    fields = await _read_hash(redis, keys.state, found)
    booked = await _read_hash(redis, keys.ledger, found)
    had_model = any(name.startswith(b"fragment:") for name in fields) or (
        record is not None and record.layout is not None
    )
    if record is None and had_model:
        found.append("its definition is missing")
    if record is None:
        record = RunRecord(spec or RunSpec(name=keys.run), None, extra_slots=_extra_slots(redis, keys.run))
    stored = Stored(State(record.spec, nonce), record, claims=tuple(_claims(fields, keys.run)))
    stored.state.dropped = list(record.dropped)  # The core's record replaces them.
    try:
        stored.broadcast = int(fields.get(b"broadcast", b"0"))
        if CORE_FIELD.encode() in fields and not found:
            _restore(stored, fields, booked, nonce, now)
        if stored.state.initialized != had_model and not found:
            found.append(
                "its core record is missing or predates the initial model"
                if had_model
                else "its versions are missing"
            )
    except (MessageError, *records.DAMAGE) as error:
        found.append(str(error) if isinstance(error, MessageError) else records.error_summary(error))
    if found:
        stored.state = State(record.spec, nonce, timeline=_timeline(fields, keys.run))
        stored.damage = f"the stored run is damaged ({found[0]})"
    return stored


def _extra_slots(redis: Redis, run: str) -> tuple[int, ...]:
    """Choose a payload slot on every cluster node, or reuse the slots that members know if the record was lost."""
    known = known_slots(redis)
    if known is not None:
        extra_slots = known
    else:
        extra_slots = spread_slots(run, primaries_of(redis))
    settle(redis, extra_slots)
    return extra_slots


async def _read[T](reading: Awaitable[T], found: list[str]) -> T | None:
    """Await a read. If the data is damaged, append the problem to `found` and return None."""
    try:
        return await reading
    except MalformedMessage as error:
        found.append(str(error))
    except CommandRefused as error:
        if error.code != "WRONGTYPE":
            raise
        found.append("a key has the wrong type")
    return None


async def _read_hash(redis: Redis, key: str, found: list[str]) -> dict[bytes, bytes]:
    reading: Awaitable[Any] = redis.hgetall(key)
    return await _read(reading, found) or {}


def _restore(stored: Stored, fields: dict[bytes, bytes], booked: dict[bytes, bytes], nonce: str, now: float) -> None:
    """Restore the state. Unreadable data raises `MessageError` or one of `records.DAMAGE`."""
    numbers = sorted(int(key[7:]) for key in fields if key.startswith(b"member:"))  # as they came
    members = {number: latest(fields, member_field(number)) or b"" for number in numbers}
    spec = stored.record.spec
    layout = stored.record.layout
    state = restore(
        latest(fields, CORE_FIELD) or b"",
        members.values(),
        _accounts(booked, len(layout.fragments) if layout is not None else spec.rounds.fragments),
        spec=spec,
        nonce=nonce,
        broadcast=stored.broadcast,
        now=now,
    )
    if state.initialized and b"broadcast" not in fields:
        raise MalformedMessage("the number of the last broadcast entry is missing")
    if state.applied_parameter_tokens > state.summed_parameter_tokens and not booked:
        raise MalformedMessage("the ledger is missing")
    if state.members.keys() != members.keys():
        raise MalformedMessage("a member's record is stored under the wrong incarnation")
    if layout is not None and [f.size for f in layout.fragments] != state.sizes:
        raise MalformedMessage("the core's fragments do not match the layout")
    state.departed_books = _departed(booked, len(state.fragments)) or state.departed_books
    server = fields.get(SERVER_FIELD.encode())
    stored.state = state
    stored.members = tuple(members)
    if server is not None:
        stored.run_id = server.decode(errors="replace")
    else:
        stored.run_id = None


def _timeline(fields: dict[bytes, bytes], run: str) -> str:
    """The timeline that members read last, which the next one has to follow; "" if that is damaged, too."""
    with suppress(MessageError):
        return records.read_record(messages.Head, fields.get(HEAD_FIELD.encode()), run).timeline
    return ""


async def make_room(redis: Redis, writer: FencedWriter, keys: Keys, *, damaged: bool) -> list[str]:
    """Rename keys of the wrong type and return their names. Nothing is lost, because stream entries are resent. With
    `damaged`, also clear the way for a copy that replaces the stored run."""
    expected = {**dict.fromkeys((keys.broadcast, keys.event_log, keys.control), "stream"), keys.history: "hash"}
    if damaged:
        expected |= {keys.spec: "string", keys.ledger: "hash", keys.state: ""}
    found: dict[str, Any] = {key: await redis.type(key) for key in expected}
    names = [key for key, kind in expected.items() if found[key].decode() not in (kind, "none")]
    if names:
        await writer.set_aside(names)
    return names


def _claims(fields: dict[bytes, bytes], run: str) -> Iterator[messages.Claim]:
    """The claims of all stored versions. A damaged record has none."""
    for name, value in fields.items():
        with suppress(MessageError):
            if name.startswith(b"fragment:"):
                yield records.read_record(messages.FragmentHead, value, run).claim
            elif name.decode(errors="replace").partition(":")[0] in LEADERS:
                yield records.unpack_claim(value)


def check_same(run: str, spec: RunSpec | None, stored: RunSpec) -> None:
    """Raise `SpecError` if a given definition names another value for one of the run's immutable settings."""
    if spec is not None and (key := spec.conflict_with(stored)) is not None:
        difference = _difference(key, spec, stored, "here", "in the run")
        raise SpecError(f"run {run!r} exists with another definition: {difference}")


async def load_tensors(redis: Redis, keys: Keys, global_model: GlobalModel, layout: Layout, state: State) -> None:
    """Fetch the Θ and momentum that the key `state` names; `MessageError` or `PayloadError` if damaged."""
    claims = []
    for fragment in state.fragments:
        names = [fragment_field(fragment.index), *(leaders_field(part, fragment.index) for part in LEADERS)]
        found: list[Any] = await redis.hmget(keys.state, names)
        head = records.read_record(messages.FragmentHead, found[0], keys.run)
        if (head.version, head.claim.digest) != (fragment.version, fragment.digest):
            raise MalformedMessage(f"fragment {fragment.index} does not match the core's record")
        of: dict[Part, messages.Claim] = {"theta": head.claim}
        of |= {part: records.unpack_claim(data) for part, data in zip(LEADERS, found[1:], strict=True) if data}
        needed: dict[Part, bool] = {
            "rest": head.claim.codec != "fp32" or layout.base == "fp32",
            "momentum": head.version > 0 and global_model.spec.merge.outer_momentum > 0,
        }
        for part, is_needed in needed.items():
            if is_needed and part not in of:
                raise MalformedMessage(f"the {part} of fragment {fragment.index} is missing")
        claims.append(of)
    await global_model.load(layout, claims)


def _accounts(fields: dict[bytes, bytes], fragments: int) -> dict[int, Account]:
    accounts: dict[int, Account] = {}
    for key, value in fields.items():
        incarnation, fragment, column = key.decode().split(":")
        if incarnation.isdecimal():
            account = accounts.setdefault(int(incarnation), Account.empty(fragments))
            account.add(COLUMNS[COLUMNS.index(column)], int(fragment), int(value))
    return accounts


def _departed(fields: dict[bytes, bytes], fragments: int) -> list[list[int]]:
    """The ledgers of all closed incarnations, added up; empty if none was closed."""
    rows = [[int(fields.get(f"departed:{f}:{c}".encode(), b"0")) for c in COLUMNS] for f in range(fragments)]
    return rows if any(map(any, rows)) else []


def _difference(key: str, requested: RunSpec, stored: RunSpec, here: str, there: str) -> str:
    return f"{key} = {requested.flat()[key]!r} {here}, {stored.flat().get(key)!r} {there}"
