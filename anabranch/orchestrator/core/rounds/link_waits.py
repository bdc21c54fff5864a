"""Makes the rounds of a script's job follow the links of the workers that train.

The host usually shares a machine with one worker, whose transfers are free. Rounds at that worker's pace would leave
the others out, and every such merge would cost them another download. So a round opens only once the workers that
train hold its base, and stays open while they upload. They all train on meanwhile.

A round waits only for a worker whose heartbeats report a transfer. One that is dead or hung delays it by a few
seconds at most.
"""

from __future__ import annotations

from collections.abc import Iterable
from statistics import fmean

from anabranch.orchestrator.core.job import links
from anabranch.orchestrator.core.rounds import eligibility, short_interval
from anabranch.orchestrator.core.state import FragmentState, Member, Round, State

RECHECK_S = 0.25  # A round that waits for an upload beyond its window looks again after this time.
MIN_PATIENCE_S = 60.0  # A transfer counts as progress for so long,
PATIENCE_UPDATES = 4  # or for as long as so many updates of the whole model usually take.
ARRIVAL_S = 60.0  # A job's first merge waits so long for the other workers of its launch,
ARRIVAL_DRIFT_STEPS = 32  # or until those that have joined the first one have made so many steps together.
MAX_PAUSE_DELAY = 0.5  # A round waits for an expected pause for at most this share of H.
REPORT_STEPS = 1  # A reported position trails its worker by so many steps.
SHARED_LINK_ROUNDS = 3  # A pause has so many rounds open at a time if slow uploads may share a link.
LARGE_MODEL_PARAMETERS = 1 << 19  # A smaller model is soon downloaded.


def applies(state: State) -> bool:
    job = state.job
    if job is None or not job.recipe.is_of_a_script:
        return False
    return state.spec.rounds_follow_links


def followed(state: State) -> list[Member]:
    """List the workers that train and are called in every round."""
    if state.job is None or not applies(state):
        return []
    training = (state.members[number] for number in state.job.batches if number in state.members)
    return [m for m in training if m.live and not (m.distant or m.serving is not None or m.standing.aside)]


def patience_s(state: State, member: Member) -> float:
    return max(MIN_PATIENCE_S, PATIENCE_UPDATES * len(state.fragments) * member.transfer_s)


def _reaction_s(state: State, member: Member) -> float:
    """Return the time in which a worker ends its step, and a heartbeat says what it has done then."""
    step_s = min(short_interval.AWAITED_STEP_FACTOR * member.step_s, state.averages.sync_period_s(state.pacing) / 2)
    return step_s + member.transfer_s + state.spec.workers.heartbeat_s


# --- before a round ---------------------------------------------------------------------------------------


def awaits_downloads(fragment: FragmentState, state: State, now: float) -> bool:
    """Whether a round on this fragment should not open yet, because a worker that trains could not answer."""
    return any(_is_about_to_answer(member, fragment, state, now) for member in followed(state))


def _is_about_to_answer(member: Member, fragment: FragmentState, state: State, now: float) -> bool:
    merged_at = fragment.merged_at
    if merged_at is None or eligibility.has_work_for(member, fragment) or now - merged_at > patience_s(state, member):
        return False
    if member.evaluating and member.downloading:  # Rounds without it would outrun its link.
        return True
    if member.evaluating:
        return (
            state.job is not None and state.job.recipe.is_unchanged_loop and not _is_left_behind(member, state, now)
        )
    if not (member.idle or eligibility.advances(member, state, now)):
        return False
    if member.downloading:
        return True
    since = max(merged_at, member.downloading_at or merged_at)
    return member.adopted[fragment.index] != fragment.version and now - since < _reaction_s(state, member)


def _is_left_behind(member: Member, state: State, now: float) -> bool:
    """Whether the others have trained for a sync period during its evaluation, and may go on for more."""
    stall = state.slicing.stalls.get(member.incarnation)
    if stall is None or stall.awaited_since is None or state.plan.extra_lead <= state.inner_steps:
        return False
    return now - stall.awaited_since > max(state.spec.workers.heartbeat_s, state.averages.sync_period_s(state.pacing))


def awaits_spares(fragment: FragmentState, state: State, now: float) -> bool:
    """A single worker loses nothing by rarer merges, so its rounds leave spares and joiners the time to follow."""
    job = state.job
    if job is None or len(job.batches) != 1 or fragment.merged_at is None or not applies(state):
        return False
    spares = [m for number, m in state.members.items() if number in job.spares or is_joiner(state, m)]
    if any(m.live and eligibility.has_work_for(m, fragment) for m in spares):
        return False  # That spare cannot pass a pause before its last steps are merged.
    return any(m.live and m.downloading and now - fragment.merged_at < patience_s(state, m) for m in spares)


def awaits_arrivals(state: State, now: float) -> bool:
    """Until the first merge, a joiner has the model already. Its download then takes as long as eight updates."""
    if state.merges or sum(state.sizes) < LARGE_MODEL_PARAMETERS or not applies(state):
        return False
    workers = [member for member in state.members.values() if member.capacity is not None]
    expected = max((member.capacity.expected_workers for member in workers if member.capacity), default=0)
    if len(workers) >= expected:
        return False
    first, *others = sorted(workers, key=lambda member: member.joined_at)
    return now - first.joined_at < ARRIVAL_S and sum(member.steps for member in others) < ARRIVAL_DRIFT_STEPS


def awaits_pause(fragment: FragmentState, state: State) -> bool:
    """Whether the scripts will pause before a round could end. The pause would have to repeat that round."""
    job = state.job
    workers = followed(state)
    if job is None or len(workers) < 2 or state.has_short_interval:
        return False
    capacity = workers[0].capacity
    step_s = state.averages.step_s
    if capacity is None or not step_s:
        return False
    transfer_s = max(member.transfer_s for member in workers) * fragment.size / fmean(state.sizes)
    round_s = 2 * transfer_s + (state.averages.sync_s or 0.0)
    steps = min(REPORT_STEPS + round_s / step_s, MAX_PAUSE_DELAY * state.inner_steps)
    if capacity.pace is not None:
        turns = state.slicing.turns.values()
        batches_per_turn = job.discount * sum(turns) / max(turns, default=1)
        batches_per_step = max(1, capacity.pace.accumulation, batches_per_turn)
    elif job.recipe.steps:
        batches_per_step = job.discount * sum(job.batches.values()) / job.recipe.batch
        if state.slicing.pauses.batches <= 2 * steps * batches_per_step:
            return False  # A trainer may evaluate without a merge, so no round would ever open.
    else:
        return False
    return state.slicing.pauses.is_within(steps * batches_per_step, job.done / job.recipe.batch)


def rounds_of_pause(state: State) -> int:
    """Return how many of a pause's rounds may be open at once.

    TCP may divide the host's link very unevenly. If some workers could send all fragments before another has sent its
    first, every merge would come late, and the downloads would follow the uploads instead of overlapping them.
    """
    updates_s = (len(state.fragments) * member.transfer_s for member in followed(state))
    if sum(update_s >= links.SLOW_LINK_S for update_s in updates_s) > 1:
        return max(SHARED_LINK_ROUNDS, state.spec.rounds.in_flight)
    return len(state.fragments)


def is_joiner(state: State, member: Member) -> bool:
    """Whether this worker has yet to enter an unchanged loop's job. It has no work, and may download for minutes."""
    is_loop = state.job is not None and state.job.recipe.is_unchanged_loop
    return is_loop and member.is_worker and member.capacity is None


def holds_rounds(state: State, now: float) -> bool:
    """Whether the next round waits for a transfer, a joiner or a pause, which is no standstill."""
    if not applies(state) or not state.fragments:
        return False
    if awaits_arrivals(state, now):
        return True
    fragment = state.fragments[state.next_fragment]
    if awaits_pause(fragment, state):
        return True
    is_awaited = awaits_downloads(fragment, state, now) or awaits_spares(fragment, state, now)
    return is_awaited or any(awaits_uploads(round_, state, now) for round_ in state.rounds.values())


def is_remainder_needed(state: State) -> bool:
    """Whether an unchanged loop, none of whose workers is training, waits for their work to be merged.

    A worker that is ahead of another only waits for that one. Merging its few steps would cost a whole exchange.
    """
    job = state.job
    if job is None or not job.recipe.is_unchanged_loop:
        return True
    positions = {}
    for number in job.batches:
        member = state.members.get(number)
        if member is not None and member.live and member.capacity is not None and member.capacity.pace is not None:
            positions[number] = member.capacity.pace.position
    slowest = min(positions.values(), default=0)
    holders = [number for number, member in state.members.items() if member.live and any(member.held)]
    return not holders or any(positions.get(number, slowest) == slowest for number in holders)


# --- during a round ---------------------------------------------------------------------------------------


def grace_s(state: State, missing: Iterable[Member]) -> float:
    """Return the time in which these workers can begin their uploads."""
    if not applies(state):
        return 0.0
    return max((_reaction_s(state, member) for member in missing if member.capacity is not None), default=0.0)


def awaits_uploads(round_: Round, state: State, now: float) -> bool:
    """Whether an update is still on its way to this round."""
    if not applies(state):
        return False
    verifying = state.verifying
    for member in eligibility.missing(round_, state):
        is_on_its_way = member.uploading or (member.incarnation, round_.fragment) in verifying
        if is_on_its_way and member.capacity is not None and now - round_.opened_at < patience_s(state, member):
            return True
    return False
