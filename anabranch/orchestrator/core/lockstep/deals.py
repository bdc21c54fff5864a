"""Issues the next deal of a job in lockstep: a step, a request for a snapshot, or a rest."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping

from anabranch.orchestrator.core.instructions import Instruction, Note, Send
from anabranch.orchestrator.core.job import division as speeds
from anabranch.orchestrator.core.job import progress, unchanged_loop
from anabranch.orchestrator.core.lockstep import division, fallback, replicas
from anabranch.orchestrator.core.lockstep.records import Answers, Exchange, Lockstep
from anabranch.orchestrator.core.state import JobState, State
from anabranch.queue.protocol.messages import Capacity

MIN_SNAPSHOT_INTERVAL_S = 30.0  # The job repeats at most so much if it loses all replicas,
SNAPSHOT_INTERVAL_FACTOR = 50.0  # or so many times the duration of a snapshot,
MAX_SNAPSHOT_INTERVAL_S = 300.0  # but no more than this, unless the snapshots would then take a fifth of the time.
SNAPSHOT_BYTES = 12  # for each parameter, with the two moments of Adam
FIRST_CODEC_CHOICE = 3  # The codec is chosen for new replicas, after so many steps, since the first ones are slow,
CODEC_INTERVAL = 16  # and again after every so many.
FAST_LINK_SHARE = 0.5  # A link counts as fast if it has this share of the best replica's rate.
LEAST_INTERVAL_FACTOR = 4.0  # Even snapshots for joiners leave the training so many times their duration.


def issue(state: State, job: JobState, lockstep: Lockstep, now: float) -> Iterator[Instruction]:
    """Replace the current deal, whose answers no longer count. A last snapshot ends the job or its lockstep."""
    exchange = state.exchange
    replicas.forget_departed(state, lockstep)
    if not lockstep.deal.replicas:
        yield from replicas.found(state, job, lockstep, now)
    if _is_over(job, lockstep) and lockstep.has_current_snapshot:
        job.stage = "trained"
        job.reason = job.reason or f"the job's {job.recipe.steps:,} steps are done"
        yield Note(f"the final model is ready: {job.reason}", "job")
    elif _can_fall_back(state, lockstep, now):
        yield from fallback.begin_local_steps(state, job, lockstep)
        return
    elif lockstep.deal.replicas:
        replicas.retire_spares(state, lockstep)
        yield from replicas.admit(state, lockstep, now)

    has_further_steps = job.recipe.has_steps_after(lockstep.deal.step) and not lockstep.local_because
    lockstep.change(number=state.next_round, parts=[], publisher=0, needs_optimizers=has_further_steps)
    state.next_round += 1
    if job.stage != "trained" and state.is_running and lockstep.deal.replicas:
        if _is_over(job, lockstep) or _needs_snapshot(state, lockstep, now):
            lockstep.change(publisher=_publisher(state, lockstep))
            state.next_round += len(state.fragments)  # for `rounds_of_snapshot`
        else:
            _divide(state, job, lockstep)
    exchange.answers = Answers(dealt_at=now)
    if job.recipe.is_unchanged_loop:
        yield from unchanged_loop.review(state, now)
    elif job.stage == "trained" or list(job.batches) != sorted(lockstep.deal.replicas):
        yield from progress.announce(state, job, always=True)
    yield Send(f"step {lockstep.deal.step + 1:,} is dealt", lockstep.deal)


def rounds_of_snapshot(state: State, lockstep: Lockstep) -> tuple[int, ...]:
    """Return the round number under which each fragment of the current deal's snapshot is committed."""
    first = lockstep.deal.number + 1
    return tuple(range(first, first + len(state.fragments)))


def is_outdated(state: State, job: JobState, lockstep: Lockstep, now: float) -> bool:
    """Whether the current deal should be replaced without waiting for its answers."""
    deal = lockstep.deal
    exchange = state.exchange
    if not deal.replicas:
        return replicas.founder(state, lockstep, now) is not None or _can_fall_back(state, lockstep, now)
    if deal.publisher:
        return False
    if not deal.parts:
        return state.is_running
    is_too_fine = exchange.can_repeat and any(part % exchange.grain for part in deal.parts)
    has_joiner = exchange.can_repeat and any(
        replicas.can_join_at_once(state, lockstep, one) for one in replicas.joiners(state, lockstep, now)
    )
    leaves_at_once = exchange.can_repeat and _can_fall_back(state, lockstep, now)
    return is_too_fine or has_joiner or leaves_at_once or exchange.wants_snapshot or _is_over(job, lockstep)


def _is_over(job: JobState, lockstep: Lockstep) -> bool:
    return job.stage == "stopping" or not job.recipe.has_steps_after(lockstep.deal.step)


def _can_fall_back(state: State, lockstep: Lockstep, now: float) -> bool:
    """Whether the job should change to local steps, and no worker has a later state than the run's model."""
    if not lockstep.local_because or not state.is_running:
        return False
    if lockstep.deal.replicas:
        return lockstep.has_current_snapshot
    return not replicas.are_awaited(state, now)


def _needs_snapshot(state: State, lockstep: Lockstep, now: float) -> bool:
    exchange = state.exchange
    passed_s = now - exchange.published_at
    if exchange.wants_snapshot or lockstep.local_because:
        return True
    if replicas.joiners(state, lockstep, now):
        return passed_s >= LEAST_INTERVAL_FACTOR * exchange.publishing_s
    rate = exchange.upload_rates.get(_publisher(state, lockstep))
    snapshot_s = exchange.publishing_s or (SNAPSHOT_BYTES * exchange.elements / rate if rate else 0.0)
    return passed_s >= snapshot_interval_s(snapshot_s) and not lockstep.has_current_snapshot


def snapshot_interval_s(snapshot_s: float) -> float:
    """Return the time of training between two snapshots that nobody has asked for, given the duration of one."""
    usual_s = min(SNAPSHOT_INTERVAL_FACTOR * snapshot_s, MAX_SNAPSHOT_INTERVAL_S)
    return max(MIN_SNAPSHOT_INTERVAL_S, usual_s, LEAST_INTERVAL_FACTOR * snapshot_s)


def _publisher(state: State, lockstep: Lockstep) -> int:
    """Choose a replica that trains and has a fast link, as on the host's machine, since all wait for its upload.

    Among those, the one with the largest part has layers that have counted the most batches.
    """
    deal = lockstep.deal
    parts = state.exchange.parts
    rates = {number: state.exchange.upload_rates.get(number, 0.0) for number in deal.replicas}
    fast_rate = FAST_LINK_SHARE * max(rates.values())

    def rank(number: int) -> tuple[bool, bool, bool, int]:
        part = parts.get(number, 0)
        return number not in deal.loaders, part > 0, rates[number] >= fast_rate, part

    return max(deal.replicas, key=rank)


def _shares(exchange: Exchange, workers: Mapping[int, Capacity]) -> dict[int, float]:
    """Return the replicas' relative speeds. They report none for a few steps, so the last step's times stand in.

    A replica that seems too slow for any part is not timed again. It then counts as average, and gets another part.
    """
    are_reported = all(capacity.items_per_s for capacity in workers.values())
    if not are_reported and workers.keys() <= exchange.timed_speeds.keys():
        return {number: exchange.timed_speeds[number] for number in workers}
    return speeds.shares(workers)


def _divide(state: State, job: JobState, lockstep: Lockstep) -> None:
    exchange = state.exchange
    live = progress.workers(state)
    members = lockstep.deal.replicas
    # A joiner may be dropped before it has reached the step, and a plain loop could not train its part then.
    trusted = (
        members if exchange.can_repeat else [number for number in members if number in exchange.parts] or members
    )
    shares = _shares(exchange, {number: live[number] for number in trusted})
    divided = division.divide(job.recipe.step_items, exchange.grain, shares, exchange.parts)
    parts = {number: divided.get(number, 0) for number in members}
    has_other_replicas = parts.keys() != exchange.parts.keys()
    exchange.parts = parts
    lockstep.change(parts=list(parts.values()))
    if has_other_replicas:
        exchange.exchange_s = 0.0
    if has_other_replicas or exchange.commits % CODEC_INTERVAL == FIRST_CODEC_CHOICE:
        speed = sum(live[number].items_per_s or live[number].alone_per_s for number in parts)
        rate = min(exchange.upload_rates.get(number) or math.inf for number in parts)
        computation_s = speed and job.recipe.step_items / speed
        lockstep.change(codec=division.choose_codec(exchange.elements, rate, computation_s, exchange.leads_s))
