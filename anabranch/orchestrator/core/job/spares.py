"""Keeps workers as spares where slow links would make a job end worse than on one machine, or later at equal loss.

A spare finishes the examples that it holds, and gets no more. It keeps applying the versions, so it can take over at
once, and it ends with the final model. The host cannot tell how far a recipe's workers drift apart, and assumes
nearly the worst that was measured.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

from anabranch._util.values import brief
from anabranch.orchestrator.core import tuning
from anabranch.orchestrator.core.instructions import Instruction, Note
from anabranch.orchestrator.core.job import division, equal_loss, larger_parts, links, long_strides, progress
from anabranch.orchestrator.core.state import JobState, Member, State
from anabranch.orchestrator.core.status.findings import several
from anabranch.queue.protocol.messages import SLOW_PAUSE_S, Capacity

Fleet = dict[int, Capacity]


def review(state: State, job: JobState, hangs: Callable[[Member], bool], now: float) -> Iterator[Instruction]:
    if state.revision < 8 or not job.recipe.steps or job.stage != "training" or not state.initialized:
        return
    present = progress.workers(state)
    before = {number: part for number, part in job.spares.items() if number in present}
    job.spares = before
    fleet: Fleet = {}
    for number, capacity in present.items():
        is_measured = min(capacity.items_per_s, capacity.alone_per_s) > tuning.MIN_ITEMS_PER_S
        if is_measured and not hangs(state.members[number]):
            fleet[number] = capacity
    _observe_waits(state, job, now)
    is_allowed = _allows_spares(state, fleet)
    if is_allowed:
        spares = fleet.keys() - _choose_by_waits(state, job, fleet, _choose(state, job, fleet)).keys()
    else:
        spares = set()
    if spares == before.keys() or state.spares_fit_at is None:
        state.spares_fit_at = now
    has_failed = before and (job.batches.keys() - fleet.keys() or fleet.keys() == before.keys())
    if has_failed or not is_allowed:
        wait_s = 0.0
    elif before.keys() - spares:
        wait_s = tuning.RECALL_AFTER_S
    else:
        wait_s = tuning.RETIRE_AFTER_S
    if spares == before.keys() or now - state.spares_fit_at < wait_s:
        return
    state.spares_fit_at = now
    job.spares = {n: before.get(n) or job.batches.get(n, fleet[n].most) for n in sorted(spares)}
    called = before.keys() - spares
    if called:
        yield Note(f"no longer kept as a spare: {_names(state, called)}", "spares")
    added = spares - before.keys()
    if added:
        if added <= _choose(state, job, fleet).keys():
            why = "so the waits at their evaluations would cost more time than they save"
        elif _choose_by_speed(state, job, fleet).keys() != fleet.keys():
            why = "so together they would probably reach a given loss later"
        else:
            why = "so together they would merge too rarely, and end with a worse model"
        yield Note(
            f"the links are too slow for {len(fleet)} workers: an update of the model takes "
            f"{brief(links.update_s(state, fleet))} s, and the fastest machine needs only "
            f"{brief(_alone_s(job, fleet))} s for the job, {why}. Kept as a spare: "
            f"{_names(state, added)}. To train on all of them: anabranch set URL job.spares=false",
            "spares",
        )


def _observe_waits(state: State, job: JobState, now: float) -> None:
    if state.revision < 17:
        return
    training = {number: state.members[number] for number in job.batches if number in state.members}
    update_s = links.update_s(state, training)
    if len(training) < 2 or update_s < SLOW_PAUSE_S:
        state.evaluation_waits.interrupt()
        return
    members = [member for member in training.values() if member.live]
    is_transferring = any(member.uploading or member.downloading for member in members)
    state.evaluation_waits.observe(
        now,
        job.done / job.recipe.batch,
        update_s,
        is_waiting=is_transferring and all(member.idle for member in members),
        is_evaluating=any(member.evaluating for member in members),
    )


def _allows_spares(state: State, fleet: Fleet) -> bool:
    if len(fleet) < 2 or not state.spec.job.spares or state.spec.rounds.quorum not in (1, "all"):
        return False
    return all(state.members[number].shares_data for number in fleet)  # Nobody else has a worker's own data.


def _choose(state: State, job: JobState, fleet: Fleet) -> Fleet:
    """Return the workers that should train."""
    chosen = _choose_by_speed(state, job, fleet)
    margin = tuning.SPARES_HYSTERESIS if job.spares else 1.0
    if margin * _alone_s(job, fleet) < tuning.MIN_JOB_FOR_SPARES_S:
        return chosen
    training = {number: capacity for number, capacity in fleet.items() if number not in job.spares}

    def is_safe(some: Fleet) -> bool:
        slowdown = 1.0 if some.keys() <= training.keys() else margin  # Spares return only with some headroom.
        return not larger_parts.ends_worse(state, job, some, slowdown)

    if is_safe(chosen):
        return chosen
    gain = partial(_speedup, state, job, _alone_s(job, fleet))
    best = _best(state, list(filter(is_safe, _smaller(state, chosen))), gain)
    if training and is_safe(training) and margin * gain(training) >= gain(best):
        return training
    return best


def _choose_by_speed(state: State, job: JobState, fleet: Fleet) -> Fleet:
    margin = tuning.SPARES_HYSTERESIS if job.spares else 1.0
    alone_s = _alone_s(job, fleet)
    items_per_s = sum(capacity.items_per_s for capacity in fleet.values())
    usual_period_s = tuning.FAST_LINK_H * job.recipe.batch / items_per_s
    has_fast_links = margin * links.update_s(state, fleet) < max(tuning.SLOW_LINK_S, usual_period_s)
    if has_fast_links or margin * alone_s < tuning.MIN_JOB_FOR_SPARES_S:
        return fleet
    gain = partial(_speedup, state, job, alone_s)
    best = _best(state, _smaller(state, fleet), gain)
    if gain(fleet) >= margin * min(1.0, gain(best)):
        return fleet
    training = {number: capacity for number, capacity in fleet.items() if number not in job.spares}
    is_settled = job.spares and training and (len(training) == 1 or gain(training) >= 1)
    if is_settled and margin * gain(training) >= gain(best):
        return training
    return best


def _choose_by_waits(state: State, job: JobState, fleet: Fleet, chosen: Fleet) -> Fleet:
    """Return fewer of the `chosen` workers if their evaluations would make them end later than one machine."""
    alone_s = _alone_s(job, fleet)
    shortest_s = tuning.MIN_JOB_FOR_SPARES_S / (tuning.SPARES_HYSTERESIS if job.spares else 1.0)
    if not state.evaluation_waits.transfers_per_step or alone_s < shortest_s:
        return chosen

    def gain(some: Fleet) -> float:
        margin = tuning.SPARES_HYSTERESIS if some.keys() & job.spares.keys() else 1.0
        return alone_s / _seconds_with_waits(state, job, some) / margin

    if gain(chosen) >= 1:
        return chosen
    return max([chosen, *_smaller(state, chosen)], key=gain)


def _best(state: State, groups: list[Fleet], gain: Callable[[Fleet], float]) -> Fleet:
    """Each evaluation waits for the link, which is not measured at first. So a fast link beats a slight gain."""
    best = max(groups, key=gain)
    if state.revision < 16 or len(best) > 1:
        return best
    least_gain = gain(best) / tuning.SPARES_HYSTERESIS
    near = (group for group in groups if links.update_s(state, group) < tuning.SLOW_LINK_S)
    return max((group for group in near if gain(group) >= least_gain), key=gain, default=best)


def _smaller(state: State, fleet: Fleet) -> list[Fleet]:
    """List each worker alone, and groups of those with the fastest links."""
    by_link = sorted(fleet.items(), key=lambda item: links.update_s(state, [item[0]]))
    groups = [dict(by_link[:count]) for count in range(2, len(fleet), 1 + len(fleet) // tuning.MAX_FLEET_SIZES_TRIED)]
    return [*(dict([pair]) for pair in by_link), *groups]


def _speeds(job: JobState, fleet: Fleet) -> list[float]:
    """Return the work per second that each of these workers would do if only they trained."""
    if len(fleet) == 1:
        return [capacity.alone_per_s for capacity in fleet.values()]
    batch = job.recipe.batch
    discount = division.discount(division.oversize(batch, fleet, division.divide(batch, fleet, {})))
    return [discount * capacity.items_per_s for capacity in fleet.values()]


def _speedup(state: State, job: JobState, alone_s: float, fleet: Fleet) -> float:
    speeds = _speeds(job, fleet)
    period_s = max(links.period_s(state, fleet), job.recipe.batch / sum(speeds))
    relative = [speed * alone_s / _items(job) for speed in speeds]
    link_s = links.update_s(state, fleet)
    return equal_loss.speedup(alone_s, relative, period_s, link_s, tuning.CAUTIOUS_DRIFT)


def _seconds_with_waits(state: State, job: JobState, fleet: Fleet) -> float:
    """Estimate the whole job's time on these workers, if their evaluations wait for as many transfers as so far."""
    on_larger_parts = division.discount(larger_parts.link_factor(state, job, fleet, 1.0))
    speed = min(sum(_speeds(job, fleet)), on_larger_parts * sum(one.alone_per_s for one in fleet.values()))
    if fleet.keys() == job.batches.keys() and long_strides.are_allowed(state, job, fleet):
        speed = max(speed, job.discount * sum(one.items_per_s for one in fleet.values()))
    transfers = state.evaluation_waits.transfers_per_step * _items(job) / job.recipe.batch
    return _items(job) / speed + transfers * links.update_s(state, fleet)


def _items(job: JobState) -> int:
    """The whole job counts, not its rest, or every job would end on one worker."""
    return max(1, job.recipe.steps - job.recipe.start) * job.recipe.batch


def _alone_s(job: JobState, fleet: Fleet) -> float:
    return _items(job) / max(capacity.alone_per_s for capacity in fleet.values())


def _names(state: State, numbers: set[int]) -> str:
    return several([state.members[number].name for number in sorted(numbers)])
