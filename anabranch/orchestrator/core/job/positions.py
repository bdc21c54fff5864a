"""Tells the workers of an unchanged loop where the others are, and how far their work is merged."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from anabranch.orchestrator.core.instructions import Instruction, Send
from anabranch.orchestrator.core.job import links, progress
from anabranch.orchestrator.core.state import JobState, Member, State
from anabranch.queue.protocol.messages import Positions, ScriptPace

MAX_MISSED_BATCHES = 8  # A worker that has missed more has not made the job's whole progress itself.
ANNOUNCE_S = 0.15  # between two announcements that only report positions
SLOW_ANNOUNCE_S = 0.5  # The same if only spares need them, whose links are full.


def announce(
    state: State, job: JobState, paces: Mapping[int, ScriptPace], now: float, *, always: bool
) -> Iterator[Instruction]:
    """Broadcast the workers' positions if they need to hear of a change, or in any case with `always`."""
    slicing = state.slicing
    workers = [*job.batches, *job.spares]
    positions = Positions(
        workers=[paces[number].position for number in workers],
        decider=min(job.batches, key=lambda number: (paces[number].missed, number), default=0),
        merged=_merged_position(state, job, paces),
        versions=[fragment.version for fragment in state.fragments],
        turns=[slicing.turns.get(number, 0) for number in workers] if slicing.turns else [],
        turns_from=slicing.turns_from,
        passes=1 / job.discount if slicing.turns else 0.0,
        extra_lead=state.plan.extra_lead,
        own_weights=_keeps_own_weights(state, job),
    )
    last = slicing.announced
    is_urgent = always or last is None or positions.own_weights != last.own_weights
    if last is not None and not is_urgent and positions.lead == last.lead:
        waiting = (pace.position for number, pace in paces.items() if state.members[number].idle)
        if links.has_slow_spares(state, job):  # Each step would end a spare's wait.
            waiting = (paces[number].position for number in job.batches if state.members[number].idle)
        ends_a_wait = any(last.merged < position <= positions.merged for position in waiting)
        has_moved = (positions.workers, positions.merged) != (last.workers, last.merged)
        interval_s = SLOW_ANNOUNCE_S if links.has_slow_spares(state, job) else ANNOUNCE_S
        if not ends_a_wait and not (has_moved and now - slicing.announced_at >= interval_s):
            return
    slicing.announced = positions
    slicing.announced_at = now
    yield Send(f"the job is at batch {job.done / job.recipe.batch:,.0f}", progress.status(state, job))


def _keeps_own_weights(state: State, job: JobState) -> bool:
    """A merge at each pause would cost a single worker time, and slow spares more downloads than they can follow."""
    if len(job.batches) != 1:
        return False
    [number] = job.batches
    capacity = state.members[number].capacity
    if capacity is None or not capacity.rate_headroom:  # Workers report that only if the run has schema 15.
        return False
    has_taken_over = capacity.pace is None or capacity.pace.missed > MAX_MISSED_BATCHES
    if has_taken_over and any(any(state.members[spare].held) for spare in job.spares):
        return False  # Only that spare's weights may have the steps that this worker has missed.
    return state.plan.own_weights


def _merged_position(state: State, job: JobState, paces: Mapping[int, ScriptPace]) -> int:
    """A worker that has just become a spare may still hold work, which counts unless it hangs."""
    workers = list(job.batches)
    if workers:
        hung = {number for number, stall in state.slicing.stalls.items() if stall.is_overdue}
        workers += [number for number in job.spares.keys() - hung if any(state.members[number].held)]
    return min((_merged_up_to(state.members[number], paces[number]) for number in workers), default=-1)


def _merged_up_to(member: Member, pace: ScriptPace) -> int:
    if any(member.held):
        return pace.position - 1
    return pace.position
