"""Timelines: recovery after the server lost acknowledged writes.

After a rollback, a version number may be reused for different weights, so a version is (timeline, v). A timeline is a
number and a nonce, compared only for equality. Members whose version and digest match the restored state keep their
work. The others rejoin, and their pending tokens are recorded as lost, so no ledger needs reconciling.

A loss is suspected when a connection or the stored run names another server instance (`run_id`), when a write is
out of sequence or has a lower epoch (`fenced_write.lua`), or when a member reports a newer version. The run resumes
from the newest of server, leader memory and checkpoints, so emptying the server under a live leader loses nothing.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple
from zlib import crc32

from anabranch.orchestrator.core.instructions import Instruction, NewTimeline, Send
from anabranch.orchestrator.core.rounds.closing import abandon
from anabranch.orchestrator.core.state import Member, State
from anabranch.queue.protocol.messages import Born, Progress

#: Counters jump so that numbers issued before a rollback are not reused. The lost writes may include a jump, so
#: incarnation and lease numbers also get an offset specific to the leader.
JUMP = 1_000_000


def begin(state: State, reason: str) -> Iterator[Instruction]:
    """Begin a new timeline. Its numbers jump, so that none can be mistaken for one of the lost history."""
    number = number_of(state.timeline) + 1
    for round_ in list(state.rounds.values()):
        yield from abandon(state, round_, "a new timeline began")
    state.timeline = f"{number}-{state.nonce}"
    state.next_round += JUMP
    state.next_incarnation += JUMP + crc32(state.nonce.encode()) % JUMP
    if state.data is not None:
        state.data.next_lease += JUMP + crc32(state.nonce.encode()) % JUMP
    for member in state.members.values():  # until their next heartbeat
        member.adopted = [-1] * len(state.fragments)
        member.held = [0] * len(state.fragments)
    yield NewTimeline(reason, state.timeline, JUMP)
    yield Send(reason, Born(timeline=state.timeline))  # Members then reread `state`.


def number_of(timeline: str) -> int:
    """Return a timeline's number, or -1 before the initial model."""
    return int(timeline.partition("-")[0] or "-1")


def raise_counters(state: State, other: State) -> None:
    """Advance a copy's counters past those of the state that it replaces, so that no number is reused."""
    state.timeline = max(state.timeline, other.timeline, key=number_of)
    state.next_round = max(state.next_round, other.next_round)
    state.next_incarnation = max(state.next_incarnation, other.next_incarnation)
    if state.data is not None and other.data is not None:
        state.data.next_lease = max(state.data.next_lease, other.data.next_lease)


def claim_of_newer(state: State, member: Member, message: Progress) -> str | None:
    """Return a reason if a heartbeat shows lost writes. An incarnation is believed once, so lies cannot stall a
    run."""
    if member.claimed_newer or message.timeline != state.timeline:
        return None
    for fragment, version in zip(state.fragments, message.adopted, strict=True):
        if version > fragment.version:
            member.claimed_newer = True
            return (
                f"{member.name} holds version {version} of fragment {fragment.index}, the server only "
                f"{fragment.version}: it lost acknowledged writes"
            )
    return None


class HistoryPosition(NamedTuple):
    """How recent a copy of the run's state is. A later timeline wins, because its leader knew of the data loss."""

    timeline: int
    tokens: int
    broadcast: int  # entries


def suspicion(
    *, initialized: bool, damage: str | None, lost: bool, run_ids: tuple[str | None, str | None]
) -> str | None:
    """Return why the server may have lost writes, if it may. `lost` means that this process noticed a loss. `run_ids`
    holds the server's run_id as stored and as it is now."""
    if damage is not None:
        return damage
    if not initialized:
        return "the server has lost all data of this run"
    if lost:
        return "the server lost acknowledged writes or was restarted"
    if None not in run_ids and run_ids[0] != run_ids[1]:
        return "the server was restarted or replaced: its last writes may be lost"
    return None


def is_overtaken(memory: HistoryPosition, stored: HistoryPosition | None) -> bool:
    """Whether another leader has started a timeline without this process's copy."""
    return stored is not None and memory.timeline < stored.timeline


def is_put_back(copy: HistoryPosition, stored: HistoryPosition | None, damage: str | None) -> bool:
    """Whether a copy should replace the stored run."""
    return damage is not None or stored is None or copy > stored


def nothing_left(run: str, *, initialized: bool, damage: str | None, saw_model: bool) -> str | None:
    """Return why a run without a copy must not be written to, if so. An earlier leader may still hold it."""
    if damage is not None:
        return (
            f"run {run!r}: {damage}, and there is no checkpoint to resume from, so nothing is written. Pass "
            "--checkpoints, or use `anabranch restore`"
        )
    if saw_model and not initialized:
        return (
            f"run {run!r} was in progress, but the server has lost all its data. This synchronizer has no copy, so "
            "it exits without initializing a new model. Pass --checkpoints to all synchronizers of a run"
        )
    return None
