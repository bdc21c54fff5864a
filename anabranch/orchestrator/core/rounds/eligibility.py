"""Pure functions that decide which workers pace rounds and can be called.

Add new exclusion rules to `condition`, which pacing, calling, the status page and the command line all use.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Literal

from anabranch.orchestrator.core.events import Offer
from anabranch.orchestrator.core.state import FragmentState, Member, Round, State

EXPIRY_HEARTBEATS = 2.5  # a sweep every half heartbeat then finds it within 3
STUCK_MINIMUM_HEARTBEATS = 3.0  # Progress is coalesced, so a shorter gap proves nothing.
SECOND_STEP_S = 60.0  # An unchanged loop joins at the end of its first step, so it has timed hardly any of that.

MAX_HELD = 256  # leases per worker: as many as a heartbeat may list (`messages.Holding`)

#: Released values of the JSON API and metric labels. "set aside" means quarantined.
Condition = Literal[
    "live",
    "deferred",
    "waits for a merge",
    "out of data",
    "joining",
    "stuck",
    "step too long for H",
    "set aside",
    "leaving",
    "gone",
    "left",
    "evaluating",
    "heartbeat overdue",
]

#: Idle workers are always at a step boundary, so they can answer.
CALLABLE = frozenset({"live", "out of data", "waits for a merge", "set aside"})


def condition(member: Member, state: State, now: float, longest_s: float) -> Condition:
    """Classify a member. `longest_s` is the result of `longest_step_s`."""
    if not member.live:
        return "left" if member.left else "gone"
    if member.leave:
        return "leaving"
    if not member.is_worker:
        return "live"
    if member.evaluating:
        return "evaluating"
    if member.idle:
        if waits_for_merge(member):
            return "waits for a merge"
        return "out of data"
    if member.stepped_at is None:
        return "joining"  # or it has not reported since this leader began
    if now - member.stepped_at > stuck_after_s(member, state):
        # A full link can hold back the heartbeats that report the steps.
        is_silent = now - member.seen_at > EXPIRY_HEARTBEATS * state.spec.workers.heartbeat_s
        return "heartbeat overdue" if is_silent else "stuck"
    if member.deferred:
        return "deferred"
    if member.standing.aside:
        return "set aside"
    if member.step_s <= longest_s:
        return "live"
    return "step too long for H"


def advances(member: Member, state: State, now: float) -> bool:
    """A live worker whose step counter moves."""
    if not member.live or not member.is_worker or member.stepped_at is None or member.idle or member.evaluating:
        return False
    return now - member.stepped_at <= stuck_after_s(member, state)


def candidates(state: State, now: float) -> list[Member]:
    """Return the workers that can count toward a quorum now or soon."""
    longest_s = longest_step_s(state, now)
    workers = (member for member in state.members.values() if member.is_worker)
    return [member for member in workers if condition(member, state, now, longest_s) in ("live", "deferred")]


def holds_all_it_may(member: Member) -> bool:
    """Whether the worker has reached its lease limit."""
    return len(member.leases) >= MAX_HELD


def waits_for_merge(member: Member) -> bool:
    return member.live and member.idle and holds_all_it_may(member)


def paces(member: Member, state: State, now: float) -> bool:
    """Whether its steps make rounds due."""
    return not member.deferred and not member.distant and not member.standing.aside and advances(member, state, now)


def stuck_after_s(member: Member, state: State) -> float:
    settings = state.spec.workers
    least_s = STUCK_MINIMUM_HEARTBEATS * settings.heartbeat_s
    if member.steps == 1 and member.capacity is not None and member.capacity.pace is not None:
        least_s = max(least_s, SECOND_STEP_S)
    return max(settings.stuck_after_steps * member.step_s, least_s)


def longest_step_s(state: State, now: float) -> float:
    """The time of H steps of the pacing worker. A worker whose single step takes longer can never contribute under
    `overwrite`: its base is old by then. Never less than H steps of the fastest worker, since the average may lag."""
    if state.spec.workers.adoption != "overwrite":
        return math.inf
    steps = [m.step_s for m in state.members.values() if m.step_s > 0 and advances(m, state, now)]
    pace_s = max(state.averages.step_s or 0.0, min(steps, default=0.0))
    return state.spec.rounds.inner_steps * pace_s


def callable_for(fragment: FragmentState, state: State, now: float) -> list[Member]:
    """Workers whose condition allows it, that have adopted the base and hold tokens."""
    longest_s = longest_step_s(state, now)
    return [
        m
        for m in state.members.values()
        if has_work_for(m, fragment) and condition(m, state, now, longest_s) in CALLABLE
    ]


def able_for(fragment: FragmentState, state: State, now: float) -> set[int]:
    """Incarnations that have sent a contribution for this version, or can send one."""
    return counting(fragment, state) | counted(callable_for(fragment, state, now))


def counted(members: Iterable[Member]) -> set[int]:
    return {member.incarnation for member in members if not member.standing.aside}


STALE_PERIODS = 1.5  # transfer time above which updates are too stale to help much (docs/design/algorithm.md)


def is_in_time(member: Member, state: State) -> bool:
    """Whether the worker's pushed updates arrive fresh enough to be useful."""
    period_s = state.averages.sync_period_s(state.pacing)
    return not period_s or member.transfer_s <= STALE_PERIODS * period_s


def helps(member: Member, state: State) -> bool:
    return not member.distant or is_in_time(member, state)


def counting(fragment: FragmentState, state: State) -> set[int]:
    """Return the incarnations whose buffered updates count toward a quorum: not pushed or quarantined ones."""

    def counts(offer: Offer) -> bool:
        member = state.members[offer.message.incarnation]
        return not (offer.message.push_number and member.distant) and not member.standing.aside

    return {incarnation for incarnation, offer in fragment.in_hand.items() if counts(offer)}


def has_work_for(member: Member, fragment: FragmentState) -> bool:
    """Whether it could send something for a round on this fragment's version."""
    index = fragment.index
    if not member.is_worker or member.distant or member.synchronized(index):
        return False
    return member.adopted[index] == fragment.version and member.held[index] > 0


DEADLINE_TRANSFERS = 2.0  # multiple of the quorum's transfer time when all rounds in flight share a link


def deadline_s(state: State) -> float:
    """Return how long a round may stay below quorum, allowing for the links of the workers that answer first."""
    rounds = state.pacing
    workers = [member for member in state.members.values() if member.is_worker and member.live]
    workers.sort(key=lambda member: member.step_s + member.transfer_s)
    if rounds.quorum == "all":
        first = workers
    else:
        first = workers[: rounds.quorum]
    needed_s = DEADLINE_TRANSFERS * rounds.in_flight * max((member.transfer_s for member in first), default=0.0)
    return max(state.averages.deadline_s(rounds), needed_s)


def workers_needed(state: State, now: float) -> int:
    """Return how many workers a round needs to open: K, or for "all" every training worker until the deadline."""
    rounds = state.spec.rounds
    if rounds.quorum != "all":
        return rounds.quorum
    if state.due_at is not None and now - state.due_at >= deadline_s(state):
        return 1
    longest_s = longest_step_s(state, now)
    workers = [member for member in state.members.values() if member.is_worker]
    return sum(condition(m, state, now, longest_s) == "live" or is_unconfirmed(m, state, now) for m in workers)


def is_unconfirmed(member: Member, state: State, now: float) -> bool:
    """Whether it trained under the leader before and may be about to report to this one."""
    waits = member.live and not member.leave and not member.idle and member.stepped_at is None
    return waits and member.steps > 0 and now - member.joined_at <= stuck_after_s(member, state)


def quorum_of(round_: Round, state: State) -> int:
    """Return K for an open round. With "all", it counts every worker that has answered or still may."""
    quorum = state.spec.rounds.quorum
    if quorum != "all":
        return quorum
    return max(1, len(counting(state.fragments[round_.fragment], state)) + len(missing(round_, state)))


def refused_in(round_: Round, state: State) -> set[int]:
    """Incarnations whose contribution to this round was refused."""
    refused = state.fragments[round_.fragment].refused
    return {incarnation for incarnation, refusal in refused.items() if refusal.round == round_.number}


def missing(round_: Round, state: State) -> list[Member]:
    """Members that were called, are still here and have not answered: the grace window waits for them."""
    missing = round_.called - state.fragments[round_.fragment].in_hand.keys() - refused_in(round_, state)
    return [state.members[i] for i in sorted(missing) if i in state.members and state.members[i].live]
