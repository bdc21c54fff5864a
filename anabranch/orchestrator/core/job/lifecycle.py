"""The stages of a script's job.

- `training`: ranges are leased.
- `stopping`: a script stopped early, and the work that was already trained is merged.
- `closing`: all work is merged. No round opens, and the open ones end.
- `trained`: the global model is final. The run stops when the last worker has loaded it and left.
"""

from __future__ import annotations

from collections.abc import Iterator

from anabranch.orchestrator.core import ending, evaluations, ranges
from anabranch.orchestrator.core.events import Planned, Received
from anabranch.orchestrator.core.instructions import Consume, Instruction, Note
from anabranch.orchestrator.core.job import progress, resting_spares, scores, strides, unchanged_loop
from anabranch.orchestrator.core.lockstep import steps
from anabranch.orchestrator.core.rounds import eligibility, outcomes, short_interval
from anabranch.orchestrator.core.state import DataQueue, JobState, Member, State
from anabranch.queue.protocol.messages import JobReport

STUCK_S = 30.0  # without a step, after which waiting workers take over a worker's ranges
FIRST_STEP_S = 600.0  # likewise for a first step, which may compile the model
LINGER_S = 1800.0  # for the workers' last evaluation and download


def reported(state: State, event: Received, report: JobReport) -> Iterator[Instruction]:
    """Act on a script's evaluation, its early stop, or its request for the best model."""
    yield Consume("job report read", event.sender, (event.entry,))
    member = yield from outcomes.speaker(state, report.incarnation, event.sender)
    if member is None or member.capacity is None or (job := state.job) is None or not job.recipe.is_of_a_script:
        return
    match report.what:
        case "evaluating" if state.initialized:
            yield from scores.begun(state, job, member, report.step)
        case "evaluated":
            yield from scores.measured(state, member, report)
        case "stop" if job.recipe.is_unchanged_loop:
            yield from strides.stop_if_diverged(state, job)
            if job.stability is None or not state.stopped:
                unchanged_loop.end(state, job, member)
        case "stop":
            yield from _stop_early(state, job, f"{member.name} stopped the job early: {report.reason}")
        case "best" if job.stage == "trained":
            yield from scores.best_wanted(state)


def _stop_early(state: State, job: JobState, reason: str) -> Iterator[Instruction]:
    if job.stage == "training":
        job.stage = "stopping"
        job.reason = reason
        yield Note(reason, "job")
        yield from resting_spares.review(state, job)
        yield from progress.announce(state, job, always=True)


def review(state: State, now: float) -> Iterator[Instruction]:
    """Make the job's periodic decisions: ask for a plan, announce the progress, and move on to its next stage."""
    job = state.job
    if job is None or state.stopped:
        return
    if job.stage == "trained":
        yield from _close(state, job, now)
        return
    if job.recipe.is_unchanged_loop:
        yield from steps.review(state, now)
        yield from unchanged_loop.review(state, now, replans=True)
        return
    if job.lockstep is not None:
        if reason := evaluations.out_of_patience(state):
            yield from _stop_early(state, job, reason)
        yield from steps.review(state, now)
        return
    if job.recipe.steps and job.stage == "training":
        state.ready = {number for number in progress.workers(state) if _is_ready(state, state.members[number], now)}
        state.wants_plan = True
    else:
        yield from progress.announce(state, job)
    if not job.recipe.steps:
        return
    reason = evaluations.out_of_patience(state)
    if reason:
        yield from _stop_early(state, job, reason)
    _note_evaluations(state, now)
    if any(m.live and m.idle and m.incarnation not in job.spares for m in state.members.values()):
        for member in [m for m in state.members.values() if m.leases and _is_stuck(m, state, now)]:
            state.changed.add(member.incarnation)
            yield from ranges.give_back(state, member, lost=True)
    yield from finish_training(state, now)


def planned(state: State, event: Planned, now: float) -> Iterator[Instruction]:
    """Carry out the plan that a review has asked for."""
    job = state.job
    state.wants_plan = False
    if job is None or job.stage != "training" or state.stopped:
        return
    state.plan = event.plan
    for what, text in event.notes:
        yield Note(text, what)
    if job.lockstep is not None:
        yield from steps.planned(state, job.lockstep, now)
        return
    yield from short_interval.follow_plan(state, job)
    yield from resting_spares.review(state, job)
    if job.recipe.is_unchanged_loop:
        yield from unchanged_loop.follow_plan(state, job, now)
        return
    parts = job.batches | job.spares
    spares = {number: one for number, one in progress.workers(state).items() if number in event.plan.spares}
    job.spares = {number: parts.get(number, capacity.most) for number, capacity in spares.items()}
    yield from progress.announce(state, job)
    yield from ranges.serve_waiting(state)


def _is_ready(state: State, member: Member, now: float) -> bool:
    if not state.initialized:  # `head_start.py` chooses the spares.
        return not state.is_spare(member)
    return not _hangs(member, state, now) and not resting_spares.has_old_weights(state, member.incarnation)


def _note_evaluations(state: State, now: float) -> None:
    evaluating = ((member.incarnation, member.steps) for member in state.members.values() if member.evaluating)
    since = state.job_end.evaluating_since
    state.job_end.evaluating_since = {
        number: since[number] if since.get(number, (-1,))[0] == steps else (steps, now)
        for number, steps in evaluating
    }


def _is_stuck(member: Member, state: State, now: float) -> bool:
    """Whether a worker still sends heartbeats, but holds back ranges that others wait for."""
    if not member.live or member.idle:
        return False
    if resting_spares.is_catching_up(state, member):
        return False
    if member.evaluating:  # It may hang, and has sent its updates before it began.
        return now - state.job_end.evaluating_since.get(member.incarnation, (0, now))[1] > STUCK_S
    if member.stepped_at is None:
        return now - member.joined_at > FIRST_STEP_S
    return now - member.stepped_at > max(STUCK_S, eligibility.stuck_after_s(member, state))


def _hangs(member: Member, state: State, now: float) -> bool:
    """Whether a spare should replace this worker. An evaluation of ordinary length is no reason."""
    if member.evaluating:
        return now - state.job_end.evaluating_since.get(member.incarnation, (0, now))[1] > LINGER_S
    return _is_stuck(member, state, now)


def finish_training(state: State, now: float) -> Iterator[Instruction]:
    """Announce the final model once nothing is left to train or to merge."""
    job = state.job
    data = state.data
    if job is None or data is None or not data.in_order or job.stage == "trained" or not state.initialized:
        return
    if job.recipe.is_unchanged_loop or job.recipe.lockstep:  # These have no leases that show their end.
        return
    if job.stage != "closing" and not _is_merged(state, data, job, now):
        return
    job.stage = "closing"
    yield from resting_spares.review(state, job)
    if state.rounds:
        return
    yield from strides.stop_if_diverged(state, job)
    if job.stability is not None and state.stopped:
        return
    job.stage = "trained"
    job.reason = job.reason or f"the job's {job.recipe.steps:,} steps are done"
    left = sum(x.delivered - x.settled for member in state.members.values() for x in member.leases.values())
    if left:
        without = f", without the last {left:,} items, whose updates could not be merged"
    else:
        without = ""
    yield Note(f"the final model is ready{without}: {job.reason}", "job")
    yield from progress.announce(state, job, always=True)


def _is_merged(state: State, data: DataQueue, job: JobState, now: float) -> bool:
    holders = [member for member in state.members.values() if member.leases]
    end = state.job_end
    untrained = job.stage == "training" and (
        progress.needs_more(state, data, job)
        or any(lease.delivered < lease.stop for member in holders for lease in member.leases.values())
    )
    if untrained or any(not member.idle or not member.live for member in holders):
        end.unmerged = None
        return False
    counted = [member for member in holders if not member.standing.aside]
    if all(lease.settled >= lease.delivered for member in counted for lease in member.leases.values()):
        return True
    # The last steps may belong to fewer workers than a quorum. They are given up, unless the whole run is held up.
    quorum = state.spec.rounds.quorum
    held_up = state.paused or state.full or (quorum != "all" and len(progress.workers(state)) < quorum)
    if held_up or end.unmerged is None or end.unmerged[0] != state.merges:
        end.unmerged = state.merges, now
    slowest_s = max(member.transfer_s for member in counted) * len(state.fragments)
    return now - end.unmerged[1] > 2 * max(eligibility.deadline_s(state), slowest_s)


def _close(state: State, job: JobState, now: float) -> Iterator[Instruction]:
    end = state.job_end
    end.trained_at = now if end.trained_at is None else end.trained_at
    waiting = any(member.live and member.capacity is not None for member in state.members.values())
    if not job.closed and (not waiting or now - end.trained_at > LINGER_S):
        job.closed = True
        yield from ending.stop(state, f"finished: {job.reason}")
