"""Serialization of the core's state, for leaders only (members read `status/announcements.py`).

- `core_record` and `member_record` go to Redis and checkpoints, with every field not excluded below. `restore` loads
  them into another process, which has a different clock and has read no messages yet.
- `image` and `from_image` preserve everything, so the same events give identical decisions. Journals use them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import msgpack

from anabranch._util.adapters import adapter_for
from anabranch.errors import MalformedMessage, SpecError
from anabranch.orchestrator.core.ledger import COLUMNS, Account
from anabranch.orchestrator.core.migration import migrate
from anabranch.orchestrator.core.state import Member, State
from anabranch.queue.protocol.messages import unpack
from anabranch.spec import RunSpec, parse_spec

_DAMAGE = (ArithmeticError, AttributeError, LookupError, RecursionError, TypeError, ValueError, SpecError)
_STATE = adapter_for(State)
_MEMBER = adapter_for(Member)

#: Fields that are not stored, and how a new leader recovers each.
STATE_NOT_STORED = {
    "spec": "stored in the key `spec`",
    "nonce": "each leader has its own",
    "members": "stored as separate records",
    "init_given": "set by `Started`",
    "init_requests": "workers repeat their offers, and are asked again",
    "initial": "further workers wait for the model",
    "init_reading": "it reads the offer again",
    "orphaned": "detected again from any heartbeat",
    "joiners": "they ask again every heartbeat",
    "due_at": "it is due again at once",
    "memory": "polled again",
    "full": "polled again",
    "unmerged_since": "the timeout restarts with the new leader",
    **dict.fromkeys(("plan", "wants_plan", "ready"), "the new leader plans at its first sweep"),
    "slicing": "the timeouts restart with the new leader",
    "exchange": "the step is dealt again, once the workers have said where they are",
    "failure": "set by the next failed round",
    "unsaved": "set by the next failed checkpoint",
    "evaluating": "the next checkpoint is evaluated",
    "draining": "a new leader is not shutting down",
    "changed": "everything is stored at its start",
    "removed": "everything is stored at its start",
    "unmarked": "their batch is stored with this record",
    "committing": "relative to the old leader's clock",
}
JOB_END_NOT_STORED = {
    **dict.fromkeys(("trained_at", "unmerged", "evaluating_since"), "the timeout restarts with the new leader"),
    **dict.fromkeys(("best", "best_claim", "no_best"), "workers ask for the best model again"),
    "transient": "workers evaluate the parts that they lack",
    "has_little_gain": "the new leader says it again",
}
FRAGMENT_NOT_STORED = {
    "in_hand": "its inbox entries are read again",
    "opened_at": "set by its next round",
    "opened_rate": "set by its next round",
    "merged_at": "set by its next merge",
    "merged_steps": "set by its next merge",
    "merged_with": "set by its next merge",
    "left_out": "counted again",
}
ROUND_NOT_STORED = {
    "stage": "it collects again",
    "quorum_at": "contributions are read again",
    "grace_s": "its window opens again",
    "closed": "its merge is restarted",
    "closed_at": "its merge is restarted",
    "parts": "contributions are read again",
    "is_of_pause": "its duration counts, which the averages soon forget",
}
MEMBER_NOT_STORED = {
    "account": "stored in the ledger",
    "joined_at": "the timeout restarts with the new leader",
    "observed_s": "measured again",
    "marked_at": "its next step counts whole",
    "stepped_at": "set by the next heartbeat",
    "downloading_at": "set by the next heartbeat",
    "fetching": "its inbox entries are read again",
    "outcome_read": "reset to the last broadcast entry",
    "imbalances": "noted again",
    "evaluation_failed": "it gets another try",
    "sync_cost": "measured again",
    "twins": "measured again",
    "lately": "measured again",
    "state_from": "the joiner asks again",
}

_STORED: Any = {
    **dict.fromkeys(STATE_NOT_STORED, True),
    "job_end": set(JOB_END_NOT_STORED),
    "fragments": {"__all__": set(FRAGMENT_NOT_STORED)},
    "rounds": {"__all__": set(ROUND_NOT_STORED)},
}


def pack_record(value: object) -> bytes:
    data: bytes = msgpack.packb(value, default=sorted)
    return data


def core_values(state: State, now: float) -> dict[str, Any]:
    """Return the state without members, and the time that its timestamps are relative to."""
    return {"now": now, "state": _STATE.dump_python(state, exclude=_STORED)}


def member_values(member: Member, now: float) -> dict[str, Any]:
    return {"now": now, "member": _MEMBER.dump_python(member, exclude=set(MEMBER_NOT_STORED))}


def core_record(state: State, now: float) -> bytes:
    return pack_record(core_values(state, now))


def member_record(member: Member, now: float) -> bytes:
    return pack_record(member_values(member, now))


def saved_at(record: bytes) -> float:
    """Return the core's clock reading when the record was written."""
    return float(unpack(record)["now"])


def restore(
    record: bytes,
    members: Iterable[bytes],
    accounts: Mapping[int, Account],
    *,
    spec: RunSpec,
    nonce: str,
    broadcast: int,
    now: float,
) -> State:
    """Build a new leader's state, or raise `MalformedMessage`. `accounts` is the token ledger by incarnation, and
    `broadcast` is the number of the last entry, which follows every stored outcome."""
    try:
        held = unpack(record)
        held_members = [unpack(data) for data in members]
        migrate(held["state"], [one["member"] for one in held_members])
        ago = now - held["now"]
        plain = {**held["state"], "spec": spec, "nonce": nonce}
        plain["rounds"] = {n: {**r, "opened_at": r["opened_at"] + ago} for n, r in plain["rounds"].items()}
        plain["departed"] = [{**d, "seen_at": d["seen_at"] + ago} for d in plain["departed"]]
        state = _STATE.validate_python(plain)
        for one in held_members:
            member = _restore_member(one, accounts, len(state.fragments), broadcast, now)
            state.members[member.incarnation] = member
        _check(state)
        state.rounds = {n: r for n, r in state.rounds.items() if state.fragments[r.fragment].version == r.base}
    except _DAMAGE as error:
        message = f"{type(error).__name__} {' '.join(str(error).split()):.200}"
        raise MalformedMessage(f"the stored state is damaged: {message}") from None
    return state


def _check(state: State) -> None:
    """Raise `ValueError` if an invariant that types cannot express is violated."""
    count = len(state.fragments)
    if [fragment.index for fragment in state.fragments] != list(range(count)):
        raise ValueError("its fragments are not numbered from 0")
    if any(not 0 <= round_.fragment < count for round_ in state.rounds.values()):
        raise ValueError("a round refers to an unknown fragment")
    for member in state.members.values():
        account = member.account
        lengths = {
            len(member.adopted),
            len(member.held),
            len(member.known),
            *(len(account.column(c)) for c in COLUMNS),
        }
        if lengths != {count}:
            raise ValueError(f"incarnation {member.incarnation} does not have counters for exactly {count} fragments")


def _restore_member(
    held: dict[str, Any], accounts: Mapping[int, Account], fragments: int, broadcast: int, now: float
) -> Member:
    plain = held["member"]
    plain["seen_at"] += now - held["now"]
    account = accounts.get(plain["incarnation"]) or Account.empty(fragments)
    member = _MEMBER.validate_python({**plain, "account": account, "joined_at": now})
    member.outcome_read = dict.fromkeys([*member.outcomes, *member.parcels], broadcast)
    return member


def image(state: State) -> bytes:
    return pack_record(
        {"spec": state.spec.model_dump(mode="json"), "state": _STATE.dump_python(state, exclude={"spec"})}
    )


def from_image(data: bytes) -> State:
    held = unpack(data)
    try:
        return _STATE.validate_python({**held["state"], "spec": parse_spec(held["spec"])})
    except _DAMAGE as error:
        raise MalformedMessage(f"the image is damaged: {error!s:.200}") from None
