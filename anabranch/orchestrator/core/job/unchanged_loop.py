"""Directs an unchanged loop: every worker makes every step of the script, and trains a share of its examples.

That share is a slice of each batch, or some of the whole batches (`loop_division.py`).

Nothing is leased. The workers report their positions, and this module decides who trains which share:

- A worker *trains* if it keeps up with the job and its share makes the steps shorter. The others wait for it.
- Any other is a *spare*. It passes through the steps without training them, and nobody waits for it.
- The *lead worker* is the training worker that has missed the fewest batches. The job ends when its script does.

The job's position is that of its slowest training worker, and never falls.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from anabranch._util.values import brief
from anabranch.orchestrator.core import tuning
from anabranch.orchestrator.core.instructions import Instruction, Note
from anabranch.orchestrator.core.job import links, positions, progress, resting_spares, strides
from anabranch.orchestrator.core.job.loop_division import LoopCosts, LoopDivision
from anabranch.orchestrator.core.job.pace_check import PaceCheck
from anabranch.orchestrator.core.rounds import link_waits
from anabranch.orchestrator.core.state import JobState, Member, Stall, State
from anabranch.orchestrator.core.status.findings import several
from anabranch.queue.protocol.messages import Capacity, ScriptPace

ADMITTED_LAG = 8  # batches by which a worker may trail the job when it gets a slice
ADMITTED_VERSIONS = 4  # A worker that still downloads more of a fragment's versions would hold up every pause.
HANG_S = 3.0  # for which the others wait for one step,
HANG_STEPS = 4  # or for the time of so many steps.
FIRST_TURNS_S = 60.0  # They wait so long for a worker that takes turns, until its speed is known.
LOADING_S = 60.0  # They wait so long for the processes of a loader to start.
PAUSE_S = 10.0  # They wait so long for the end of an evaluation,
PAUSE_FACTOR = 2  # or this many times as long as their own has taken.
LEAD_PAUSE_S = 60.0
SLOW_LAG_S = 2.0  # A spare on a slow link may trail the job by the batches of this time.
REBALANCE_FACTOR = 1.08  # by which a new division must shorten the steps, because each size may compile the model
REBALANCE_S = 0.5  # It must do so for this time, which doubles with each new division,
MAX_REBALANCE_S = 30.0  # up to this.
HANDOVER_FACTOR = 1.3  # A spare replaces the only worker that trains if it is so many times faster.
RETIRE_FACTOR = 1.02  # A worker whose link slows the pauses becomes a spare if that saves so much time.
RETIRE_S = 10.0  # Any other worker loses its share only after this time,
CLEAR_GAIN = 2.0  # unless the steps become so many times shorter.


def review(state: State, now: float, *, rebalances: bool = False) -> Iterator[Instruction]:
    """Take in the workers' positions. With `rebalances`, also check whether the slices still suit their speeds."""
    job = state.job
    if job is None or not job.recipe.is_unchanged_loop or state.stopped or job.stage == "trained":
        return
    fleet = progress.workers(state)
    paces = {number: worker.pace for number, worker in fleet.items() if worker.pace is not None}
    slicing = state.slicing
    before = (job.batches, slicing.turns, job.spares, job.stage)
    ready: dict[int, Capacity] = {}
    if job.stage == "training":
        _watch_stalls(state, paces, now)
        _watch_pauses(state, job, paces)
        ready = {number: fleet[number] for number, pace in paces.items() if _is_ready(state, job, number, pace)}
        has_changed = not job.batches.keys() <= ready.keys() or not paces.keys() <= {*job.batches, *job.spares}
        if rebalances or has_changed:
            _check_pace(state, job, fleet)
            yield from resting_spares.consider(state, job, ready)
            ready = {number: worker for number, worker in ready.items() if number not in slicing.resting}
            yield from _divide(state, job, ready, now)
            strides.limit_turns(job, slicing.turns, ready, exact=state.spec.job.exact_epochs)
    elif not state.rounds:
        job.stage = "trained"
        yield Note(f"the final model is ready: {job.reason}", "job")
    job.batches = {number: size for number, size in job.batches.items() if number in paces}
    slicing.turns = {number: count for number, count in slicing.turns.items() if number in paces}
    yield from resting_spares.review(state, job, ready)
    job.spares = {number: fleet[number].least for number in paces if number not in job.batches}
    slowest = min((paces[number].position for number in job.batches), default=0)
    job.done = max(job.done, float(slowest * job.recipe.batch))
    after = (job.batches, slicing.turns, job.spares, job.stage)
    yield from positions.announce(state, job, paces, now, always=before != after)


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


# --- who trains -------------------------------------------------------------------------------------------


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
        patience_s = max(HANG_S, HANG_STEPS * longest_step_s)
        if number in state.slicing.turns:
            patience_s = max(patience_s, _turn_s(member))
        if member.evaluating or member.idle:
            patience_s = max(patience_s, _pause_s(state, number, stall.awaited_since - stall.since))
        if member.loading:
            patience_s = max(patience_s, LOADING_S)
            stall.was_loading = True
        elif stall.was_loading:  # Its first step begins only now.
            stall.awaited_since = now
            stall.was_loading = False
        stall.is_overdue = stall.is_overdue or now - stall.awaited_since > patience_s


def _turn_s(member: Member) -> float:
    """Return the patience for a worker that takes turns. The others are ahead of it whenever it trains a batch."""
    capacity = member.capacity
    if capacity is None or not capacity.alone_per_s:
        return FIRST_TURNS_S
    return HANG_STEPS * capacity.most / capacity.alone_per_s


def _is_waiting(member: Member) -> bool:
    return member.idle and not member.evaluating


def _is_waiting_for_others(member: Member) -> bool:
    return _is_waiting(member) and not member.downloading


def _pause_s(state: State, number: int, own_pause_s: float) -> float:
    """The lead worker gets longer, because it may have stopped early, and be testing its model before it exits."""
    announced = state.slicing.announced
    if announced is not None and announced.lead == number:
        return max(LEAD_PAUSE_S, 2 * PAUSE_FACTOR * own_pause_s)
    return max(PAUSE_S, PAUSE_FACTOR * own_pause_s)


def _is_ready(state: State, job: JobState, number: int, pace: ScriptPace) -> bool:
    if state.slicing.stalls[number].is_overdue or resting_spares.has_old_weights(state, number):
        return False
    if number in job.batches:
        return True
    member = state.members[number]
    versions = zip(state.fragments, member.adopted, strict=False)
    is_far_behind = member.downloading and any(f.version - held > ADMITTED_VERSIONS for f, held in versions)
    has_no_model = state.revision >= 15 and min(member.adopted, default=0) < 0  # The run had lost this worker.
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


def _check_pace(state: State, job: JobState, fleet: Mapping[int, Capacity]) -> None:
    if state.revision < 15:
        return
    if not state.spec.job.spares or resting_spares.is_on_trial(state, job):
        state.slicing.pace_check = PaceCheck()
        return
    training = sorted(job.batches.keys() & fleet.keys())
    alone_per_s = max((fleet[number].alone_per_s for number in training), default=0.0)
    if alone_per_s <= tuning.MIN_ITEMS_PER_S:
        return
    pace = fleet[training[0]].pace
    if pace is not None and pace.times is not None:
        batch_s = job.recipe.batch / alone_per_s
        state.slicing.pace_check.observe(training, pace.times, batch_s, max(1, pace.accumulation))


def _divide(state: State, job: JobState, ready: Mapping[int, Capacity], now: float) -> Iterator[Instruction]:
    by_seniority = dict(sorted(ready.items(), key=lambda item: (item[0] not in job.batches, item[0])))
    is_on_trial = resting_spares.is_on_trial(state, job)
    costs = LoopCosts(state, job, by_seniority, assumed_wait_s=0.0 if is_on_trial else None)
    old = LoopDivision(job.batches, state.slicing.turns)
    new = costs.best()
    has_lost_a_worker = not job.batches.keys() <= ready.keys()
    has_lost_the_turns = not old.turns and sum(old.sizes.values()) > job.recipe.batch  # They are not stored.
    has_refused_slices = state.revision >= 13 and any(
        size < ready[number].least for number, size in old.sizes.items() if number in ready
    )
    has_refused_turns = state.revision >= 14 and bool(old.turns) and not costs.can_take_turns
    is_refused = has_refused_slices or has_refused_turns
    if has_lost_a_worker or has_lost_the_turns or is_refused or _is_urgent(state, costs, old, new):
        state.slicing.rebalances = 0
    elif not _is_worth_rebalancing(state, costs, old, new, now):
        job.discount = 1 / costs.passes(old.turns)
        return
    state.slicing.unbalanced_since = None
    if has_refused_turns and len(new.sizes) == 1 and not has_lost_a_worker:
        yield Note(
            "one worker trains and the others are spares, because the script's batches cannot be repeated", "job"
        )
    else:
        yield from _explain(state, costs, old, new, ready)
    if state.revision >= 18:
        retired = old.sizes.keys() & ready.keys() - new.sizes.keys()
        slow_linked = {number for number in retired if costs.has_slow_links([number], new)}
        state.slicing.slow_linked = (state.slicing.slow_linked | slow_linked) & state.members.keys()
    job.batches = new.sizes
    job.discount = 1 / costs.passes(new.turns)
    state.slicing.turns = new.turns


def _is_urgent(state: State, costs: LoopCosts, old: LoopDivision, new: LoopDivision) -> bool:
    """Whether the new division applies at once, whatever time it saves."""
    retired = old.sizes.keys() - new.sizes.keys()
    if state.revision >= 14 and any(state.members[number].distant for number in retired):
        return True  # Its pushed updates would be too stale to count.
    if state.slicing.pace_check.wants_one_worker and len(old.sizes) > 1:
        return True
    # A worker that its link has made a spare returns only for a lasting gain, since each trial costs a slow pause.
    is_doubtful = bool(old.sizes) and costs.has_slow_links(new.sizes.keys() - old.sizes.keys(), old)
    return len(new.sizes) > len(old.sizes) and not is_doubtful


def _explain(
    state: State, costs: LoopCosts, old: LoopDivision, new: LoopDivision, ready: Mapping[int, Capacity]
) -> Iterator[Note]:
    unready = state.slicing.stalls.keys() - ready.keys() - state.slicing.resting
    hung = [state.members[number].name for number in old.sizes.keys() & unready]
    if hung:
        work = "turns" if old.turns else "slices"
        yield Note(f"the others take over the {work} of {several(sorted(hung))}, which makes no steps", "spares")
    slow = old.sizes.keys() & ready.keys() - new.sizes.keys()
    if slow:
        names = several(sorted(state.members[number].name for number in slow))
        cause = ""
        slow_pace = state.slicing.pace_check.slow_pace
        if slow_pace is not None:
            cause = f". Together, they have advanced at {slow_pace:.2f} times the fastest worker's own pace"
        elif costs.has_slow_links(slow, new):
            update_s = max(links.known_update_s(state, number) for number in slow)
            cause = (
                f". An update of the model takes {brief(update_s)} s on its link, and every "
                "evaluation or save waits for that"
            )
        yield Note(
            f"kept as a spare, because the others are faster without it: {names}{cause}. To train on all "
            "of them: anabranch set URL job.spares=false",
            "spares",
        )
    if new.turns and not old.turns:
        yield Note("the workers train whole batches in turn", "job")
    elif old.turns and not new.turns and len(new.sizes) > 1:
        yield Note("the workers train slices of each batch", "job")


def _is_worth_rebalancing(state: State, costs: LoopCosts, old: LoopDivision, new: LoopDivision, now: float) -> bool:
    slicing = state.slicing
    gain = costs.batch_s(old) / max(1e-12, costs.batch_s(new))
    is_handover = state.revision >= 14 and len(old.sizes) == len(new.sizes) == 1
    if not is_handover and gain > RETIRE_FACTOR and costs.has_slow_links(old.sizes.keys() - new.sizes.keys(), new):
        slicing.rebalances += 1
        return True  # A pause has just ended, and any further step of that worker would need another slow upload.
    if gain <= (HANDOVER_FACTOR if is_handover else REBALANCE_FACTOR):
        slicing.unbalanced_since = None
        return False
    if slicing.unbalanced_since is None:
        slicing.unbalanced_since = now
    wait_s = min(MAX_REBALANCE_S, REBALANCE_S * (2 ** min(slicing.rebalances, 16) - 1))
    # A spare's speed is not measured, so an error would last.
    is_return = costs.has_slow_links(new.sizes.keys() - old.sizes.keys(), old)
    if (is_return or not old.sizes.keys() <= new.sizes.keys()) and gain < CLEAR_GAIN:
        wait_s = max(wait_s, RETIRE_S)
    if now - slicing.unbalanced_since < wait_s:
        return False
    slicing.rebalances += 1
    return True
