"""Timelines: what happens to a run whose server came back with less than it had acknowledged.

A version is (timeline, v). When state had to be restored from something older, the same v may come to stand for
other bits, so the run goes on under a new timeline: a number and a nonce, compared for equality only. Members whose
version and digest match what is restored keep their base and their work; the others join again and overwrite. What
their old incarnation had pending is booked as lost, so its ledger never has to be reconciled.

What shows that acknowledged writes are gone: a connection that meets another life of the server (`ServerLife`), a
stored run that names another one, a write that does not follow its predecessor or whose epoch is lower
(`fenced_write.lua`), and a member that reports a newer version.

The run goes on from the newest copy: what is stored, what this process held, or a checkpoint. Never silently from an
older one: what a living leader has in memory is newer than any checkpoint, so a server that is emptied under it costs
nothing.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple
from zlib import crc32

from anabranch.orchestrator.core.instructions import Instruction, NewTimeline, Tell
from anabranch.orchestrator.core.rounds.closing import abandon
from anabranch.orchestrator.core.state import Member, State
from anabranch.queue.protocol.messages import Born, Progress

#: Numbers given out on the lost stretch must not come back for something else: counters jump over it. What was lost
#: may have been a jump itself, so those of incarnations go each leader's own way.
JUMP = 1_000_000


def begin(state: State, reason: str) -> Iterator[Instruction]:
    """Go on under a new timeline."""
    number = number_of(state.timeline) + 1
    for round_ in list(state.rounds.values()):
        yield from abandon(state, round_, "a new timeline began")
    state.timeline = f"{number}-{state.nonce}"
    state.next_round += JUMP
    state.next_incarnation += JUMP + crc32(state.nonce.encode()) % JUMP
    if state.data is not None:
        state.data.next_lease += JUMP + crc32(state.nonce.encode()) % JUMP
    for member in state.members.values():  # until they say what they hold now
        member.adopted = [-1] * len(state.fragments)
        member.held = [0] * len(state.fragments)
    yield NewTimeline(reason, state.timeline, JUMP)
    yield Tell(reason, Born(timeline=state.timeline))  # members read `state` again; the jump says so, too


def number_of(timeline: str) -> int:
    """The counting part of a timeline's name; -1 before birth."""
    return int(timeline.partition("-")[0] or "-1")


def raise_counters(state: State, other: State) -> None:
    """Before a copy takes the place of what is stored: no number that was given out there may come back."""
    state.timeline = max(state.timeline, other.timeline, key=number_of)
    state.next_round = max(state.next_round, other.next_round)
    state.next_incarnation = max(state.next_incarnation, other.next_incarnation)
    if state.data is not None and other.data is not None:
        state.data.next_lease = max(state.data.next_lease, other.data.next_lease)


def claim_of_newer(state: State, member: Member, said: Progress) -> str | None:
    """Why a member's report shows that acknowledged writes were lost; None if it does not.

    Each incarnation is believed once, so that a member that lies cannot keep the run from merging.
    """
    if member.claimed_newer or said.timeline != state.timeline:
        return None
    for fragment, version in zip(state.fragments, said.adopted, strict=True):
        if version > fragment.version:
            member.claimed_newer = True
            return (
                f"{member.name} holds version {version} of fragment {fragment.index}, the server only "
                f"{fragment.version}: it lost acknowledged writes"
            )
    return None


class Place(NamedTuple):
    """Where in a run's history a copy was made. A later timeline was begun by whoever knew that the one before had
    lost something, so it comes first."""

    timeline: int
    tokens: int
    broadcast: int  # entries


def suspicion(*, born: bool, damage: str | None, lost: bool, life: tuple[str | None, str | None]) -> str | None:
    """Why the server may have less than it acknowledged, None if it cannot. `lost`: this process noticed it.
    `life`: run_id of the server that the stored run names, and of the one that answers."""
    if damage is not None:
        return damage
    if not born:
        return "the server holds nothing of this run any more"
    if lost:
        return "the server lost acknowledged writes, or was started again"
    if None not in life and life[0] != life[1]:
        return "the server was started again, or another one took its place: its last writes may be lost"
    return None


def is_overtaken(memory: Place, stored: Place | None) -> bool:
    """Whether another leader went on without what this process held."""
    return stored is not None and memory.timeline < stored.timeline


def is_put_back(copy: Place, stored: Place | None, damage: str | None) -> bool:
    """Whether a copy takes the place of what is stored (None: nothing is)."""
    return damage is not None or stored is None or copy > stored


def nothing_left(run: str, *, born: bool, damage: str | None, saw_model: bool) -> str | None:
    """Without any copy: why nothing may be written, None if the run can begin or go on. Whoever led may still hold
    it."""
    if damage is not None:
        return (
            f"run {run!r}: {damage}, and there is no checkpoint to go on from: nothing is written. "
            "Give --checkpoints, or `anabranch restore` one"
        )
    if saw_model and not born:
        return (
            f"run {run!r} was under way, and the server holds nothing of it any more. This synchronizer "
            "has no copy: it ends, no new model is begun. Give --checkpoints to all synchronizers of a run"
        )
    return None
