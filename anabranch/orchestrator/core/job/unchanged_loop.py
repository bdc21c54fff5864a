"""Directs an unchanged loop: every worker makes every step of the script, and trains a share of its examples.

That share is a slice of each batch, or some of the whole batches.

Nothing is leased. The workers report their positions, and the plan says who trains which share:

- A worker *trains* if it keeps up with the job and the plan gives it a share. The others wait for it.
- Any other is a *spare*. It passes through the steps without training them, and nobody waits for it.
- The *lead worker* is the training worker that has missed the fewest batches. The job ends when its script does.

The job's position is that of its slowest training worker, and never falls. In lockstep, the replicas train, and a job
that has lost all of them goes back to its snapshot.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping

from anabranch.orchestrator.core.instructions import Instruction, Note
from anabranch.orchestrator.core.job import links, positions, progress, resting_spares, strides
from anabranch.orchestrator.core.lockstep.records import Lockstep
from anabranch.orchestrator.core.rounds import link_waits
from anabranch.orchestrator.core.state import JobState, Member, Stall, State
from anabranch.queue.protocol.messages import Capacity, ScriptPace

ADMITTED_LAG = 8  # batches by which a worker may trail the job when it gets a slice
ADMITTED_VERSIONS = 4  # A worker that still downloads more of a fragment's versions would hold up every pause.
HANG_S = 3.0  # for which the others wait for one step,
HANG_STEPS = 4  # or for the time of so many steps.
LONG_WAIT_S = 60.0  # They wait so long for a first turn, a loader's processes, or the lead worker's evaluation.
PAUSE_S = 10.0  # They wait so long for the end of an evaluation,
PAUSE_FACTOR = 2  # or this many times as long as their own would take at its speed.
LONE_PAUSE_S = 1800.0  # Spares have nothing to compare with if the only worker evaluates before them.
SLOW_LAG_S = 2.0  # A spare on a slow link may trail the job by the batches of this time.
HANDOVER_S = 1.0  # In this time, the host learns of a worker's position, and that worker of its new turns.
MAX_HANDOVER_BATCHES = 96  # A worker that has not heard from the host waits before it leads by so many.


def review(state: State, now: float, *, replans: bool = False) -> Iterator[Instruction]:
    """Take in the workers' positions. Ask for a plan if it `replans`, or if the workers have changed."""
    job = state.job
    if job is None or not job.recipe.is_unchanged_loop or state.stopped or job.stage == "trained":
        return
    paces = _paces(state)
    if job.stage == "training" and job.lockstep is not None:
        yield from _follow_replicas(state, job, job.lockstep, now)
        return
    if job.stage == "training":
        _watch_stalls(state, paces, now)
        _watch_pauses(state, job, paces)
        state.ready = {number for number, pace in paces.items() if _is_ready(state, job, number, pace)}
        has_changed = not job.batches.keys() <= state.ready or not paces.keys() <= {*job.batches, *job.spares}
        if replans or has_changed:
            state.wants_plan = True
            return
    elif not state.rounds:
        job.stage = "trained"
        yield Note(f"the final model is ready: {job.reason}", "job")
    yield from resting_spares.review(state, job)
    yield from _announce(state, job, job.batches, state.slicing.turns, now)


def follow_plan(state: State, job: JobState, now: float) -> Iterator[Instruction]:
    plan = state.plan
    ready = {number: worker for number, worker in progress.workers(state).items() if number in state.ready}
    job.discount = plan.discount
    strides.limit_turns(job, plan.turns, ready, exact=state.spec.job.exact_epochs)
    yield from _announce(state, job, plan.slices or dict.fromkeys(plan.turns, job.recipe.batch), plan.turns, now)


def _follow_replicas(state: State, job: JobState, lockstep: Lockstep, now: float) -> Iterator[Instruction]:
    """A joiner trains once it has made a step. A new leader has no replicas until the workers wait for a deal."""
    deal = lockstep.deal
    training = [number for number in deal.replicas if number in job.batches or number not in deal.loaders]
    sizes = dict.fromkeys(training or deal.replicas or job.batches, job.recipe.batch)
    if not sizes.keys() & job.batches.keys() & _paces(state).keys():
        job.done = lockstep.snapshot_done
    yield from _announce(state, job, sizes, {}, now)


def _paces(state: State) -> dict[int, ScriptPace]:
    return {number: worker.pace for number, worker in progress.workers(state).items() if worker.pace is not None}


def _announce(
    state: State, job: JobState, sizes: Mapping[int, int], turns: Mapping[int, int], now: float
) -> Iterator[Instruction]:
    slicing = state.slicing
    paces = _paces(state)
    before = (job.batches, slicing.turns, job.spares)
    job.batches = {number: size for number, size in sizes.items() if number in paces}
    fleet = progress.workers(state)
    dealt = {number: count for number, count in turns.items() if number in paces}
    if dealt != slicing.turns:
        are_all_left = len(slicing.turns) > 1 and slicing.turns.keys() <= dealt.keys()
        slicing.turns_from = _handover(job, [fleet[number] for number in dealt]) if are_all_left else 0
        slicing.turns = dealt
    job.spares = {number: fleet[number].least for number in paces if number not in job.batches}
    slowest = min((paces[number].position for number in job.batches), default=0)
    job.done = max(job.done, float(slowest * job.recipe.batch))
    has_changed = job.stage == "trained" or before != (job.batches, slicing.turns, job.spares)
    yield from positions.announce(state, job, paces, now, always=has_changed)


def _handover(job: JobState, workers: list[Capacity]) -> int:
    """Return a position that no worker reaches before it hears of new turns.

    The workers are at different positions. If each changed its turns at once, nobody would train some of the batches
    between them.
    """
    furthest = max(worker.pace.position for worker in workers if worker.pace is not None)
    batches_per_s = sum(worker.alone_per_s for worker in workers) / job.recipe.batch
    return furthest + min(MAX_HANDOVER_BATCHES, len(workers) + math.ceil(HANDOVER_S * batches_per_s))


def end(state: State, job: JobState, member: Member) -> None:
    """The script of the lead worker has ended, after it has waited for the last merges."""
    if job.stage == "training":
        job.stage = "closing"
        job.reason = f"the script of {member.name} has made its last step"
        state.slicing.announced = None


def _watch_pauses(state: State, job: JobState, paces: Mapping[int, ScriptPace]) -> None:
    """The script pauses where all workers that train wait at one position with unmerged work."""
    training = [state.members[number] for number in job.batches if number in paces]
    reached = {paces[member.incarnation].position for member in training}
    if len(reached) == 1 and all(member.idle and any(member.held) for member in training):
        state.slicing.pauses.note_pause(reached.pop())


# --- who is ready -----------------------------------------------------------------------------------------


def _watch_stalls(state: State, paces: Mapping[int, ScriptPace], now: float) -> None:
    """A worker is awaited if another is further, or waits at the same position for a merge or for the job's end."""
    earlier = state.slicing.stalls
    state.slicing.stalls = {}
    reached = {
        number: (pace.position, _is_waiting_for_others(state.members[number])) for number, pace in paces.items()
    }
    resting = state.slicing.deferred or ()  # Those wait until the others have evaluated, and nobody waits for them.
    furthest = max((at for number, at in reached.items() if number not in resting), default=(0, False))
    longest_step_s = max((state.members[number].step_s for number in paces), default=0.0)
    speeds = {number: worker.alone_per_s for number, worker in progress.workers(state).items()}
    fastest = max(speeds.values(), default=0.0)
    for number, pace in paces.items():
        stall = earlier.get(number)
        if stall is None or stall.position != pace.position:
            stall = Stall(pace.position, now)
        state.slicing.stalls[number] = stall
        member = state.members[number]
        if reached[number] == furthest or number in resting:
            stall.awaited_since = None
            stall.is_overdue = stall.is_overdue and not _is_waiting(member)
            continue
        is_transferring = _is_waiting(member) and (member.uploading or member.downloading)
        is_progress = is_transferring and now - stall.since < link_waits.patience_s(state, member)
        if stall.awaited_since is None or is_progress:
            stall.awaited_since = now
        slowness = fastest / speeds[number] if speeds[number] else 1.0
        pause_s = _pause_s(state, number, slowness * (stall.awaited_since - stall.since))
        patience_s = max(HANG_S, HANG_STEPS * longest_step_s)
        if number in state.slicing.turns:
            patience_s = max(patience_s, _turn_s(member))
        if member.evaluating or member.idle:
            patience_s = max(patience_s, pause_s)
        if member.loading:
            patience_s = max(patience_s, LONG_WAIT_S + pause_s)
        is_busy = member.loading or member.evaluating
        if stall.was_busy and not is_busy:  # Its next step begins only now.
            stall.awaited_since = now
        stall.was_busy = is_busy
        stall.is_overdue = stall.is_overdue or now - stall.awaited_since > patience_s


def _turn_s(member: Member) -> float:
    """Return the patience for a worker that takes turns. The others are ahead of it whenever it trains a batch."""
    capacity = member.capacity
    if capacity is None or not capacity.alone_per_s:
        return LONG_WAIT_S
    return HANG_STEPS * capacity.most / capacity.alone_per_s


def _is_waiting(member: Member) -> bool:
    return member.idle and not member.evaluating


def _is_waiting_for_others(member: Member) -> bool:
    return _is_waiting(member) and not member.downloading


def _pause_s(state: State, number: int, own_pause_s: float) -> float:
    """The lead worker gets longer, because it may have stopped early, and be testing its model before it exits."""
    announced = state.slicing.announced
    if announced is not None and announced.lead == number and announced.own_weights:
        return LONE_PAUSE_S
    if announced is not None and announced.lead == number:
        return max(LONG_WAIT_S, 2 * PAUSE_FACTOR * own_pause_s)
    return max(PAUSE_S, PAUSE_FACTOR * own_pause_s)


def _is_ready(state: State, job: JobState, number: int, pace: ScriptPace) -> bool:
    if state.slicing.stalls[number].is_overdue or resting_spares.has_old_weights(state, number):
        return False
    if number in job.batches:
        return True
    member = state.members[number]
    versions = zip(state.fragments, member.adopted, strict=False)
    is_far_behind = member.downloading and any(f.version - held > ADMITTED_VERSIONS for f, held in versions)
    has_no_model = min(member.adopted, default=0) < 0  # The run had lost this worker.
    are_others_left = job.batches.keys() & state.slicing.stalls.keys()
    if (is_far_behind or has_no_model) and are_others_left:
        return False
    return pace.position + _admitted_lag(state, job) >= job.done / job.recipe.batch


def _admitted_lag(state: State, job: JobState) -> float:
    """A spare trails the job by the time of one announcement and one report, which are rare on slow links."""
    if not links.has_slow_spares(state, job):
        return ADMITTED_LAG
    speeds = (worker.alone_per_s for number, worker in progress.workers(state).items() if number in job.batches)
    return ADMITTED_LAG + SLOW_LAG_S * max(speeds, default=0.0) / job.recipe.batch
