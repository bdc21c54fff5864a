"""Changes a job from lockstep to local steps, which it then keeps. The run's model must have a current snapshot."""

from __future__ import annotations

from collections.abc import Iterator

from anabranch.orchestrator.core.instructions import Instruction, Note, ReplaceBlob
from anabranch.orchestrator.core.job import progress
from anabranch.orchestrator.core.job.earned_stride import Stability
from anabranch.orchestrator.core.job.plan import JobPlan
from anabranch.orchestrator.core.lockstep.records import Exchange, Lockstep
from anabranch.orchestrator.core.state import JobState, State
from anabranch.queue.protocol.messages import REASON_LIMIT


def request(state: State, reason: str) -> None:
    """Let a job in lockstep change to local steps as soon as it has a current snapshot. The first reason counts."""
    if state.lockstep is not None and not state.lockstep.local_because:
        state.lockstep.local_because = reason[:REASON_LIMIT]


def begin_local_steps(state: State, job: JobState, lockstep: Lockstep) -> Iterator[Instruction]:
    """Go on from the snapshot's step. The workers learn of that from the job's new recipe."""
    snapshot = lockstep.deal.snapshot
    job.recipe = job.recipe.model_copy(update={"lockstep": False, "method_reason": lockstep.local_because})
    job.summed_items = dict(lockstep.items)
    job.lockstep = None
    job.stability = Stability()
    state.plan = JobPlan()
    state.exchange = Exchange()
    reason = f"from step {snapshot.step + 1:,} on, {job.recipe.method_sentence}"
    yield ReplaceBlob(reason, snapshot.optimizers, None)
    yield Note(reason, "job")
    if job.recipe.is_unchanged_loop:  # Its next plan announces the recipe, together with the workers' turns.
        state.slicing.announced = None
        state.ready = set(job.batches)
        state.wants_plan = True
    else:
        _lease_from(state, job, snapshot.step * job.recipe.batch)
        yield from progress.announce(state, job, always=True)


def _lease_from(state: State, job: JobState, done: int) -> None:
    data = state.data
    assert data is not None
    data.epoch, position = divmod(done, data.items)
    data.next, begun = divmod(position, data.range_items)
    if begun:
        data.returned.append((data.epoch, data.next, begun))
        data.epoch, data.next = divmod(data.epoch * data.ranges + data.next + 1, data.ranges)
    job.settled = float(done)
    job.batches = {}
    job.spares = {}
