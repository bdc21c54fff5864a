"""Decides which workers are the replicas of a job in lockstep. The changes take effect with the next deal."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator

from anabranch.orchestrator.core.instructions import Instruction, Note
from anabranch.orchestrator.core.job import progress
from anabranch.orchestrator.core.lockstep.records import Exchange, Lateness, Lockstep
from anabranch.orchestrator.core.state import JobState, State
from anabranch.queue.protocol.messages import REASON_LIMIT, Ready, StepSnapshot

MIN_GRACE_S = 10.0  # A dead worker is noticed sooner, by its heartbeats.
GRACE_FACTOR = 3.0  # times the longest of the recent deals
SNAPSHOT_GRACE_FACTOR = 10.0  # A snapshot has three times the bytes of a gradient, and is never rounded.
BUSY_GRACE_S = 60.0  # for a plain loop's evaluation, save or loader, since nobody could train its part of the step
AWAITED_S = 30.0  # A new leader waits so long for the former replicas that are alive.


def begin_again(state: State, lockstep: Lockstep, now: float) -> None:
    """Forget the replicas. The server may have lost steps, so the workers must say again which ones they have."""
    awaited = lockstep.deal.replicas
    state.exchange = Exchange(timeline=state.timeline, awaited=awaited, awaited_since=now, published_at=now)
    lockstep.change(replicas=[], loaders=[])


def remove(state: State, lockstep: Lockstep, numbers: Collection[int]) -> None:
    deal = lockstep.deal
    paths = state.exchange.paths
    if deal.replicas and deal.replicas[0] in numbers:  # The others were compared with it.
        paths.clear()
    for number in numbers:
        paths.pop(number, None)
    lockstep.change(
        replicas=[number for number in deal.replicas if number not in numbers],
        loaders=[number for number in deal.loaders if number not in numbers],
    )


def forget_departed(state: State, lockstep: Lockstep) -> None:
    exchange = state.exchange
    live = progress.workers(state)
    remove(state, lockstep, [number for number in lockstep.deal.replicas if number not in live])
    exchange.waiting = {number: ready for number, ready in exchange.waiting.items() if number in live}
    exchange.upload_rates = {number: rate for number, rate in exchange.upload_rates.items() if number in live}
    exchange.late = {number: late for number, late in exchange.late.items() if number in state.members}


def retire_spares(state: State, lockstep: Lockstep) -> None:
    """Remove the replicas that the plan no longer wants, once one that it wants has the job's state."""
    deal = lockstep.deal
    if any(number not in state.plan.spares and number not in deal.loaders for number in deal.replicas):
        remove(state, lockstep, state.plan.spares)


def keep_only_lead(state: State, lockstep: Lockstep, reason: str) -> Iterator[Instruction]:
    """Train on one worker from now on. The others wait, and one of them takes over if it is lost."""
    if not lockstep.deal.alone_because:
        yield Note(f"the job continues on one worker, because {reason}", "job")
        lockstep.change(alone_because=reason[:REASON_LIMIT])
    remove(state, lockstep, lockstep.deal.replicas[1:])


# --- the grace window -------------------------------------------------------------------------------------


def missing(state: State, lockstep: Lockstep) -> list[int]:
    """List the replicas for which the current deal still waits."""
    deal = lockstep.deal
    answers = state.exchange.answers
    if deal.publisher:
        return [] if answers.published else [deal.publisher]

    sending = senders(state, lockstep)

    def has_answered(number: int) -> bool:
        has_sent_all = len(answers.fragments.get(number, ())) == answers.count > 0
        return number in answers.reports and (has_sent_all or number not in sending)

    return [number for number in deal.replicas if deal.parts and not has_answered(number)]


def senders(state: State, lockstep: Lockstep) -> list[int]:
    """List the replicas that have announced a gradient for the current deal, or have yet to say whether they do.

    That need not follow from their parts, because a plain loop may have loaded its batches for an earlier deal.
    """
    deal = lockstep.deal
    reports = state.exchange.answers.reports
    if len(deal.replicas) == 1 or not deal.parts:
        return []
    return [number for number in deal.replicas if number not in reports or reports[number].items]


def drop_late(state: State, lockstep: Lockstep, now: float) -> Iterator[Instruction]:
    """Drop the replicas that keep the others waiting beyond the grace window."""
    exchange = state.exchange
    answers = exchange.answers
    late = missing(state, lockstep)
    if answers.first_at is None or len(late) == len(lockstep.deal.replicas):
        return
    grace_s = max(MIN_GRACE_S, GRACE_FACTOR * max([answers.first_at - answers.dealt_at, *exchange.recent_s]))
    if lockstep.deal.publisher:
        grace_s *= SNAPSHOT_GRACE_FACTOR
    members = [state.members[number] for number in late if number in state.members]
    if not exchange.can_repeat and any(member.evaluating or member.loading for member in members):
        grace_s = max(grace_s, BUSY_GRACE_S)
    if now - answers.last_at <= grace_s:
        return
    yield from _bar(state, lockstep, late, f"has not answered for {grace_s:.0f} s", now, grace_s)


def drop_non_finite(state: State, lockstep: Lockstep, now: float) -> Iterator[Instruction]:
    """Drop the replicas whose losses alone are not finite, as with a faulty GPU, so that the others repeat the step.

    If their losses then are not finite either, the script has such losses alone too, and nobody is dropped again.
    """
    exchange = state.exchange
    reports = [report for report in exchange.answers.reports.values() if report.tokens]
    suspects = [report.incarnation for report in reports if not math.isfinite(report.loss)]
    if suspects and exchange.doubted_step == lockstep.deal.step:
        exchange.has_own_nans = True
    if 0 < len(suspects) < len(reports) and exchange.can_repeat and not exchange.has_own_nans:
        exchange.doubted_step = lockstep.deal.step
        yield from _bar(state, lockstep, suspects, "has computed a loss that is not finite", now, MIN_GRACE_S)


def _bar(
    state: State, lockstep: Lockstep, numbers: list[int], what: str, now: float, first_s: float
) -> Iterator[Instruction]:
    """Remove these replicas for `first_s`, or twice as long as the last time."""
    for number in (number for number in numbers if number in state.members):
        lateness = state.exchange.late.setdefault(number, Lateness())
        lateness.barred_until = now + first_s * 2**lateness.times
        lateness.times += 1
        yield Note(f"{state.members[number].name} {what}, so the others go on without it", "job")
    remove(state, lockstep, numbers)


# --- admission --------------------------------------------------------------------------------------------


def are_awaited(state: State, now: float) -> bool:
    """Whether a replica of the former leader is alive, and has yet to say which state it has."""
    exchange = state.exchange
    live = progress.workers(state)
    is_incomplete = any(number in live and number not in exchange.waiting for number in exchange.awaited)
    return is_incomplete and now - exchange.awaited_since < AWAITED_S


def founder(state: State, lockstep: Lockstep, now: float) -> Ready | None:
    """Choose the first replica of a job that has none: the furthest worker, or one that can load the snapshot."""
    exchange = state.exchange
    deal = lockstep.deal
    live = progress.workers(state)
    if are_awaited(state, now):
        return None
    waiting = [ready for number, ready in exchange.waiting.items() if number in live]
    holders = [ready for ready in waiting if _has_own_state(ready, deal.snapshot)]
    if holders:
        return max(holders, key=lambda ready: (ready.step, ready.lineage == deal.lineage, -ready.incarnation))
    return next((ready for ready in waiting if ready.step <= deal.snapshot.step and not ready.obstacle), None)


def _has_own_state(ready: Ready, snapshot: StepSnapshot) -> bool:
    return ready.lineage is not None and ready.step >= snapshot.step


def found(state: State, job: JobState, lockstep: Lockstep, now: float) -> Iterator[Instruction]:
    """Continue a job without replicas from the state of its `founder`, if there is one."""
    exchange = state.exchange
    deal = lockstep.deal
    first = founder(state, lockstep, now)
    if first is None:
        return
    if _has_own_state(first, deal.snapshot):
        step = first.step
        lineage = first.lineage
    else:
        step = deal.snapshot.step
        lineage = deal.snapshot.lineage
        lockstep.change(loaders=[first.incarnation])
        lockstep.tokens = 0
    if step < deal.step:
        yield Note(f"the job goes back from step {deal.step:,} to {step:,}, since no worker has a later one", "job")
        job.stage = "training"  # A script that has stopped it early does so again.
        job.reason = ""
    if (step, lineage) != (deal.step, deal.lineage):
        lockstep.change(step=step, lineage=lineage, previous=None)
    lockstep.change(replicas=[first.incarnation])
    del exchange.waiting[first.incarnation]
    exchange.awaited = []
    exchange.has_own_snapshot = False


def joiners(state: State, lockstep: Lockstep, now: float) -> list[Ready]:
    """List the waiting workers that may join. One whose script is ahead of the job must wait for it."""
    exchange = state.exchange
    if lockstep.deal.alone_because or lockstep.local_because:
        return []
    return [
        ready
        for number, ready in exchange.waiting.items()
        if ready.step <= lockstep.deal.step
        and now >= exchange.late.get(number, Lateness()).barred_until
        and not (number in state.plan.spares or ready.is_leaving)
    ]


def can_join_at_once(state: State, lockstep: Lockstep, ready: Ready) -> bool:
    """Whether the worker has the job's state, or can load it without a new snapshot.

    The optimizers' state of an older snapshot may be gone, and that of a job's first step is empty everywhere.
    """
    is_complete = state.exchange.has_own_snapshot or lockstep.deal.step == 0
    return lockstep.is_current(ready) or (lockstep.has_current_snapshot and is_complete)


def admit(state: State, lockstep: Lockstep, now: float) -> Iterator[Instruction]:
    """Make replicas of the workers that can join at once."""
    for ready in joiners(state, lockstep, now):
        if not can_join_at_once(state, lockstep, ready):
            continue
        deal = lockstep.deal
        number = ready.incarnation
        del state.exchange.waiting[number]
        lockstep.change(replicas=[*deal.replicas, number])
        if not lockstep.is_current(ready):
            lockstep.change(loaders=[*deal.loaders, number])
            state.exchange.paths[number] = 0.0
        yield Note(f"{state.members[number].name} trains in lockstep from step {deal.step + 1:,} on", "job")
