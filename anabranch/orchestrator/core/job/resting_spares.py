"""Suspends the downloads of the spares that the plan lets rest, and recalls them for a new plan or the job's end."""

from __future__ import annotations

from collections.abc import Iterator

from anabranch.orchestrator.core.instructions import Instruction, Send
from anabranch.orchestrator.core.job.plan import can_rest
from anabranch.orchestrator.core.state import JobState, Member, State
from anabranch.queue.protocol.messages import Recall


def review(state: State, job: JobState) -> Iterator[Instruction]:
    slicing = state.slicing
    before = set(job.spares) if slicing.deferred is None else slicing.deferred  # A new leader cannot know them.
    resting = [state.members[number] for number in state.plan.resting if number in state.members]
    are_done = {member.incarnation for member in resting if not any(member.held) and not member.leases}
    slicing.deferred = are_done if job.stage == "training" else set()
    recalled = sorted((before - slicing.deferred) & state.members.keys())
    if recalled:
        slicing.recalled |= {number: [fragment.version for fragment in state.fragments] for number in recalled}
        yield Send("the spares download the model again", Recall(incarnations=recalled))


def has_old_weights(state: State, number: int) -> bool:
    """Whether this spare rests, or has yet to download what it has missed."""
    member = state.members[number]
    if number in state.plan.resting:
        return True
    if not state.is_spare(member):
        return False
    return _is_behind(state, member) and can_rest(member.capacity)


def is_catching_up(state: State, member: Member) -> bool:
    """Whether this worker downloads what it has missed in a rest."""
    return member.downloading and member.incarnation in state.slicing.recalled and _is_behind(state, member)


def _is_behind(state: State, member: Member) -> bool:
    needed = state.slicing.recalled.get(member.incarnation, [])
    if state.slicing.deferred is None:  # A new leader is about to recall it.
        needed = [fragment.version for fragment in state.fragments]
    return any(held < version for held, version in zip(member.adopted, needed, strict=False))
