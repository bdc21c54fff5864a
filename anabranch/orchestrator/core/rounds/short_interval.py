"""Lowers H below `rounds.inner_steps` in a script's job, whose model should be that of one machine.

A worker applies a version only at the end of a step. With an H of one or two steps, a fragment can therefore be due
again before every worker holds its last version, and such a worker would miss one merge after another. So these
rounds wait for all workers, but never for longer than the usual sync period. This also makes too small an H harmless:
the rounds then follow each other as fast as they can. Deadlines and push mode still follow the usual H.
"""

from __future__ import annotations

from collections.abc import Iterator
from statistics import fmean

from anabranch._util.values import brief
from anabranch.orchestrator.core import tuning
from anabranch.orchestrator.core.instructions import NOT_ON_TERMINAL, Instruction, Note
from anabranch.orchestrator.core.job import equal_loss
from anabranch.orchestrator.core.rounds import eligibility
from anabranch.orchestrator.core.rounds.grace import GRACE_HEADROOM
from anabranch.orchestrator.core.state import FragmentState, JobState, Member, State
from anabranch.spec import RoundsSpec


def adapt(state: State, now: float) -> Iterator[Instruction]:
    """Choose the smallest H that the links, the host and the workers allow."""
    job = state.job
    if state.revision < 8 or job is None or not job.recipe.is_of_a_script or job.stage != "training":
        return
    if not state.initialized:  # Nothing is known about the links yet.
        return
    workers = [m for m in state.members.values() if m.step_s and eligibility.advances(m, state, now)]
    before = state.inner_steps
    obstacle = _obstacle(state, job)
    if obstacle:
        chosen = 0
        why = obstacle
    elif len(workers) > 1:
        chosen, why = _choose(state, job, workers)
    else:
        return  # The others are starting, evaluating or out of data.
    job.inner_steps = chosen
    steps = state.inner_steps
    if steps != before:
        if steps > before and not obstacle:
            job.raised_at = state.merges
            for member in workers:
                member.sync_cost.samples.clear()
        details = {"key": "rounds.inner_steps", "value": steps}
        yield Note(f"H = {steps} instead of {before}: {why}", "set", details, NOT_ON_TERMINAL)


def _obstacle(state: State, job: JobState) -> str:
    rounds = state.spec.rounds
    if not rounds.adaptive or rounds.inner_steps > tuning.FAST_LINK_H or state.spec.workers.adoption != "rebase":
        return "rounds.inner_steps applies"  # Only `rebase` keeps the steps that are made during a round.
    training = [m for number, m in state.members.items() if job.batches.get(number)]
    if len(training) < 2:
        return "only one worker trains"
    return next((f"{m.name} cannot join every round" for m in training if m.distant or m.serving is not None), "")


def _choose(state: State, job: JobState, workers: list[Member]) -> tuple[int, str]:
    # An average step time long remembers a compilation or a larger part, so it is only the fallback.
    step_s = _step_s(workers, job) or min(member.step_s for member in workers)
    slowest_s = max(_step_s([member], job) for member in workers)
    if state.slicing.turns:  # A step then has a varying number of batches.
        step_s = min(member.step_s for member in workers)
        slowest_s = max(member.step_s for member in workers)
    link_s = max(m.transfer_s for m in workers)
    cost_s = fmean(m.sync_cost.cycle_s for m in workers)
    rounds_s = cycle_s(state.pacing, link_s, state.averages.sync_s or 0.0)
    affordable_s = _affordable_s(state, job, len(workers), cost_s, step_s)
    period_s, why = max(
        (tuning.MIN_SYNC_PERIOD_S, f"a step takes {brief(step_s)} s"),
        (slowest_s / 2, f"the slowest step takes {brief(slowest_s)} s"),
        (rounds_s, f"the links and the host need {brief(rounds_s)} s to synchronize the model"),
        # The cost depends on H, so it is measured again after each doubling.
        (min(affordable_s, 2 * state.inner_steps * step_s), f"a synchronization costs a worker {brief(cost_s)} s"),
    )
    min_merges = tuning.MIN_PERIODS_AFTER_RAISE * len(state.fragments)
    max_merges = tuning.MAX_PERIODS_AFTER_RAISE * len(state.fragments)
    is_calm = state.merges - job.raised_at >= min(max(job.raised_at, min_merges), max_merges)
    for steps in tuning.SHORT_H_CHOICES:
        falls_again = steps < state.inner_steps and job.raised_at > 0
        if falls_again:
            headroom = tuning.SHORT_H_HYSTERESIS
        elif steps == job.inner_steps:
            headroom = 1 / tuning.SHORT_H_HYSTERESIS
        else:
            headroom = 1.0
        fits = steps * step_s >= headroom * period_s and (is_calm or not falls_again)
        if fits and steps >= state.spec.job.min_inner_steps:
            return steps, why
    return 0, why


def _affordable_s(state: State, job: JobState, workers: int, cost_s: float, step_s: float) -> float:
    """Return the sync period below which merging more often costs more time than the smaller drift wins back."""
    if state.revision < 11:
        return cost_s / tuning.MAX_SYNC_SHARE
    steps = job.expected_steps
    if state.slicing.turns:  # That number counts batches, of which a worker trains at most its share in each step.
        steps = max(1, steps // workers)
    best_s = step_s * equal_loss.best_interval(workers, steps, cost_s / step_s, tuning.TYPICAL_DRIFT)
    return min(max(best_s, cost_s / tuning.MAX_SYNC_SHARE), cost_s / tuning.FREE_SYNC_SHARE)


def cycle_s(rounds: RoundsSpec, link_s: float, merge_s: float) -> float:
    """Return the shortest sync period, given the times in which one fragment crosses a link and is merged."""
    return GRACE_HEADROOM * rounds.fragments * max(link_s, (link_s + merge_s) / rounds.in_flight)


def _step_s(workers: list[Member], job: JobState) -> float:
    """Return the time that their parts take at their measured speeds, or 0 if none is known."""
    known = [(job.batches.get(m.incarnation, 0), m.capacity.items_per_s) for m in workers if m.capacity is not None]
    known = [(part, speed) for part, speed in known if part and speed]
    if known:
        return sum(part for part, _ in known) / sum(speed for _, speed in known)
    return 0.0


def awaits_workers(fragment: FragmentState, state: State, now: float) -> bool:
    """Whether a round on this fragment should not open yet, because a training worker could not answer."""
    if not state.has_short_interval or fragment.opened_at is None:
        return False
    if now - fragment.opened_at >= state.averages.sync_period_s(state.pacing):
        return False
    return any(
        eligibility.paces(m, state, now) and not eligibility.has_work_for(m, fragment) for m in state.members.values()
    )


def grace_s(state: State, missing: list[Member]) -> float:
    """Return the time in which these workers can end their steps and upload, or 0 where the usual window applies."""
    rounds = state.pacing
    if not state.has_short_interval or rounds.grace_cap_s is not None or not rounds.grace_factor:
        return 0.0
    needed_s = max(
        (tuning.AWAITED_STEP_FACTOR * m.step_s + rounds.in_flight * m.transfer_s for m in missing), default=0.0
    )
    return min(needed_s, state.averages.sync_period_s(rounds) / 2)
