"""Lets the worker that uploads the initial model train its job meanwhile (`member/versions/initial_model.py`).

Until the model has arrived, this worker is the job's only one, and nothing is merged or settled. If it leaves before
that, the job is forgotten, since the next worker's model may belong to another step.
"""

from __future__ import annotations

from anabranch.orchestrator.core.instructions import Note
from anabranch.orchestrator.core.state import Member, State
from anabranch.queue.protocol.messages import Progress, RangeRequest


def is_allowed(state: State, member: Member, request: RangeRequest) -> bool:
    """Whether a range request counts although the run has no model yet."""
    if state.revision < 7 or (recipe := request.recipe) is None or not recipe.steps or state.orphaned:
        return False
    if state.job is not None:
        return member.capacity is not None
    asked = [m for m in state.members.values() if m.incarnation in (state.asked_init, *state.init_requests)]
    return member in asked and all(one.register.step == recipe.start for one in asked)


def holds_its_own_model(state: State, message: Progress) -> bool:
    """Whether a heartbeat's versions are those of a head start, and not of a run that the server has lost."""
    return state.revision >= 7 and not message.timeline and max(message.adopted, default=0) <= 0


def reported(member: Member, message: Progress) -> None:
    """Take the worker's speed and progress from a heartbeat. Without fragments, its other figures mean nothing."""
    member.capacity = message.capacity or member.capacity
    for held in message.leases:
        if (lease := member.leases.get(held.number)) is not None:
            lease.delivered = max(lease.delivered, min(held.delivered, lease.stop))


def end(state: State) -> None:
    """Note what was trained before the model arrived, for the estimate of the job's speed-up."""
    speed = sum(member.capacity.items_per_s for member in state.members.values() if member.capacity is not None)
    if (job := state.job) is not None and speed > 0:
        job.head_start = max(0.0, job.done - job.recipe.start * job.recipe.batch)
        job.head_start_s = job.head_start / speed


def is_abandoned(state: State) -> bool:
    return state.job is not None and not state.initialized and not any(m.capacity for m in state.members.values())


def forget(state: State) -> Note:
    state.job = state.data = None
    return Note("the job begins again, because its first worker left before it had sent the initial model", "job")
