"""Lets workers train their job while one of them uploads the initial model (`member/versions/initial_model.py`).

The uploading worker declares the job. Others that start with it, and have the same model, may join at once. Nothing
is merged or settled until the model has arrived, so they train together only for a limited number of steps. If all of
them leave before that, the job is forgotten, since the next worker's model may belong to another step.
"""

from __future__ import annotations

from collections.abc import Iterator

from anabranch.orchestrator.core.instructions import Instruction, Note
from anabranch.orchestrator.core.job import progress
from anabranch.orchestrator.core.state import JobState, Member, State
from anabranch.queue.protocol.messages import Progress, RangeRequest

MAX_DRIFT = 32  # steps without a merge, times the number of other workers (docs/design/algorithm.md)
MAX_SHARE = 1 / 3  # of the job, so that a short one has steps left in which to recover


def is_allowed(state: State, member: Member, request: RangeRequest) -> bool:
    """Whether a range request counts although the run has no model yet."""
    if (recipe := request.recipe) is None or not recipe.steps or state.orphaned:
        return False
    if state.job is not None:
        has_same_model = request.initial is not None and request.initial == state.initial
        return member.capacity is not None or (has_same_model and member.register.step == state.job.recipe.start)
    asked = [m for m in state.members.values() if m.incarnation in (state.asked_init, *state.init_requests)]
    return member in asked and all(member.register.step == recipe.start for member in asked)


def holds_its_own_model(message: Progress) -> bool:
    """Whether a heartbeat's versions are those of a head start, and not of a run that the server has lost."""
    return not message.timeline and max(message.adopted, default=0) <= 0


def reported(member: Member, message: Progress) -> None:
    """Take the worker's speed and progress from a heartbeat. Without fragments, its other figures mean nothing."""
    member.capacity = message.capacity or member.capacity
    for held in message.leases:
        lease = member.leases.get(held.number)
        if lease is not None:
            lease.delivered = max(lease.delivered, min(held.delivered, lease.stop))


def review(state: State) -> Iterator[Instruction]:
    """Leave the job to one worker once several would have drifted too far apart."""
    if state.initialized or (job := state.job) is None:
        return
    workers = progress.workers(state)
    others = sorted(workers)[1:]
    before = job.spares
    steps = _done(job) / job.recipe.batch
    is_far = steps * len(others) >= MAX_DRIFT or steps >= MAX_SHARE * (job.recipe.steps - job.recipe.start)
    job.spares = {n: before.get(n) or job.batches.get(n, workers[n].most) for n in others if is_far or n in before}
    if job.spares and not before:
        yield Note(
            "only one worker trains until the initial model has arrived, because the others' steps cannot be merged "
            "before that",
            "job",
        )


def end(state: State) -> Iterator[Instruction]:
    """Note what was trained before the model arrived, for the estimate of the job's speed-up, and recall workers."""
    state.initial = None
    job = state.job
    if job is None:
        return
    training = (m.capacity for n, m in state.members.items() if m.capacity is not None and n not in job.spares)
    speed = sum(capacity.items_per_s for capacity in training)
    if speed > 0:
        job.head_start = _done(job)
        job.head_start_s = job.head_start / speed
    if job.spares:
        job.spares = {}
        yield from progress.announce(state, job, always=True)


def _done(job: JobState) -> float:
    return max(0.0, job.done - job.recipe.start * job.recipe.batch)


def is_abandoned(state: State) -> bool:
    return state.job is not None and not state.initialized and not any(m.capacity for m in state.members.values())


def forget(state: State) -> Note:
    state.job = None
    state.data = None
    state.initial = None
    return Note("the job begins again, because its first worker left before it had sent the initial model", "job")
