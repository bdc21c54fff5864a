"""Opening of rounds: their timing, their fragment and the workers to call."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from anabranch.orchestrator.core.instructions import Instruction, Note, Send, SetTimer
from anabranch.orchestrator.core.members import distance
from anabranch.orchestrator.core.rounds import closing, eligibility, link_waits, short_interval, slow_adopters
from anabranch.orchestrator.core.rounds.grace import average
from anabranch.orchestrator.core.rounds.stages import OVER
from anabranch.orchestrator.core.state import ROUNDS_KEPT, FragmentState, Member, Round, State, keep
from anabranch.queue.protocol import messages

LARGE_RUN_MEMBERS = 256  # In a run with more members, only the sweep calls those that have become able to answer.
FULL_MEMORY_SHARE = 0.80  # No round opens once this share of the server's memory is in use,
RESUME_MEMORY_SHARE = 0.75  # until less than this share is.


def open_due(state: State, now: float) -> Iterator[Instruction]:
    """Open due rounds, at most τ and on different fragments. A round stays due until enough workers can answer."""
    if not state.may_open_rounds:
        return
    if state.job is not None and state.job.stage in ("closing", "trained"):  # All workers must end on one model.
        return
    if _scripts_await_merges(state) and not _is_anybody_training(state, now):
        yield from _open_for_what_is_left(state, now)  # The rounds that are open already must not hold these up.
        return
    while len(state.rounds) < state.spec.rounds.in_flight:
        pacer = _pacer(state, now)
        if pacer is None:
            if not _is_anybody_training(state, now):
                yield from _open_for_what_is_left(state, now)
            return
        if state.due_at is None:
            state.due_at = now
            yield from distance.look(state, now)
        choice = _next_fragment(state, now)
        if choice is None:
            return
        if pacer.step_s > 0:
            state.averages.step_s = average(state.averages.step_s, pacer.step_s)
        made = pacer.steps - pacer.mark
        interval = state.interval_steps
        _restart_interval(state, pacer, now)
        if pacer.synchronizing:
            why = "synchronizes"
        else:
            why = f"made {made:.0f} steps (H/P = {interval:g})"
        fragment, called = choice
        yield from _open(state, fragment, called, f"{pacer.name} {why}", now)


def _is_anybody_training(state: State, now: float) -> bool:
    return any(eligibility.advances(member, state, now) for member in state.members.values())


def makes_due(state: State, message: messages.Message) -> bool:
    """Whether a message can make a round due. This avoids scanning all members after every heartbeat."""
    if isinstance(message, messages.Progress):
        member = state.members.get(message.incarnation)
        if message.idle and message.capacity and message.capacity.pace and any(message.held):
            return True  # An unchanged loop may be waiting for this work to be merged.
        if message.idle and any(message.held) and _scripts_await_merges(state):
            return len(state.members) <= LARGE_RUN_MEMBERS
        if member is None or member.deferred or state.due_at is not None:  # `became_able` handles a due round.
            return False
        return member.synchronizing or member.steps - member.mark >= state.interval_steps
    return not isinstance(message, messages.Contribution | messages.Register)  # Unverified, or no step yet.


def _pacer(state: State, now: float) -> Member | None:
    """The worker that makes a round due: the one with the K′-th largest number of steps since the last opening, if
    these are at least H/P. K′ = min(K, workers that advance). If a round is due already, the worker with the most
    steps.

    The common case, none due, is answered without sorting: this is asked after most events. If all pacing workers are
    synchronizing ones whose machines also serve (`deferral.py`), rounds follow each other at once: the sooner they
    are done, the better for the requests.
    """
    interval = state.interval_steps
    quorum = state.spec.rounds.quorum
    members = state.members.values()
    if not any(eligibility.paces(m, state, now) and not m.synchronizing for m in members):
        interval = 0.0
    if state.due_at is not None:
        pacing = (m for m in members if eligibility.paces(m, state, now))
        return max(pacing, key=lambda m: (m.steps - m.mark, -m.incarnation), default=None)
    ahead = [m for m in members if m.steps - m.mark >= interval and eligibility.paces(m, state, now)]
    if not ahead:
        return None
    needs_everybody = quorum == "all" or len(ahead) < quorum
    if needs_everybody and any(m.steps - m.mark < interval and eligibility.paces(m, state, now) for m in members):
        return None
    rank = len(ahead) if quorum == "all" else min(quorum, len(ahead))
    return sorted(ahead, key=lambda m: (m.mark - m.steps, m.incarnation))[rank - 1]


def _restart_interval(state: State, pacer: Member, now: float) -> None:
    """Restart the step count when a round opens. Steps beyond the interval count for the next round, at most one
    interval of them, so that neither coarse reports nor waiting for the K-th worker lower the rate of rounds."""
    interval = state.interval_steps
    made = pacer.steps - pacer.mark
    carried = max(interval, 1.0)  # with H < P, one step opens several rounds
    state.due_at = None
    for member in state.members.values():
        beyond = member.steps - member.mark - interval
        if beyond < 0 and state.has_short_interval:
            # Its current step pays for this round. A reset would round away credit whenever steps end out of phase.
            member.mark = member.steps - max(beyond, -carried)
        elif beyond < 0:
            member.mark = float(member.steps)
            member.marked_at = now
        elif state.has_short_interval:  # A step that ends during the wait for a worker still opens its rounds.
            member.mark = member.steps - min(beyond, carried)
        elif beyond < carried:
            member.mark = member.steps - beyond
        elif beyond + interval > made:  # It is ahead of the pacing worker, and keeps one interval of its lead.
            member.mark = member.steps - interval
        else:
            member.mark = float(member.steps)


def _next_fragment(state: State, now: float) -> tuple[FragmentState, list[Member]] | None:
    """The next fragment of the cycle that is not in flight and that enough workers can answer for."""
    if link_waits.awaits_arrivals(state, now):
        return None
    in_flight = {r.fragment for r in state.rounds.values()}
    count = len(state.fragments)
    wanted = eligibility.workers_needed(state, now)
    for offset in range(count):
        fragment = state.fragments[(state.next_fragment + offset) % count]
        if fragment.index in in_flight:
            continue
        if short_interval.awaits_workers(fragment, state, now) or slow_adopters.are_awaited(fragment, state, now):
            return None  # Workers prepare their updates in the order of the cycle.
        if link_waits.awaits_downloads(fragment, state, now) or link_waits.awaits_spares(fragment, state, now):
            return None
        if link_waits.awaits_pause(fragment, state):
            return None
        called = eligibility.callable_for(fragment, state, now)
        if called and len(eligibility.counting(fragment, state) | eligibility.counted(called)) >= wanted:
            return fragment, called
    return None


def became_able(state: State, member: Member, now: float) -> Iterator[Instruction]:
    """Call a newly eligible member, or open a due round. In large runs the next sweep batches this, because every
    member reads every call."""
    if len(state.members) > LARGE_RUN_MEMBERS:
        return
    yield from call_able(state, [member], now)
    if state.due_at is not None:
        yield from open_due(state, now)


def call_able(state: State, members: Iterable[Member], now: float) -> Iterator[Instruction]:
    """Call those of these members that can answer an open round and were not called yet."""
    for round_ in list(state.rounds.values()):
        if round_.stage not in OVER:
            yield from _call_also(state, round_, members, now)


def _call_also(state: State, round_: Round, members: Iterable[Member], now: float) -> Iterator[Instruction]:
    fragment = state.fragments[round_.fragment]
    answered = fragment.in_hand.keys() | eligibility.refused_in(round_, state)
    new = [m for m in members if m.incarnation not in round_.called | round_.declined | answered]
    new = [m for m in new if eligibility.has_work_for(m, fragment)]
    if new:
        able = {m.incarnation for m in eligibility.callable_for(fragment, state, now)}
        new = [m for m in new if m.incarnation in able]
    if new:
        round_.called |= {m.incarnation for m in new}
        reason = "can answer now: " + ", ".join(m.name for m in new[:8])
        yield Send(reason, call_of(round_, state, new), "called")


def _open_for_what_is_left(state: State, now: float) -> Iterator[Instruction]:
    """Merge the remaining work of departed and idle workers once no worker is training."""
    longest_s = eligibility.longest_step_s(state, now)
    for member in state.members.values():
        may_have_work = member.is_worker and not link_waits.is_joiner(state, member)
        if may_have_work and eligibility.condition(member, state, now, longest_s) == "joining":
            return  # it has not reported since this leader began, or has yet to adopt
    if not link_waits.is_remainder_needed(state):
        return
    if state.spec.rounds.quorum == "all":
        needed = 1
    else:
        needed = state.spec.rounds.quorum
    verifying = {fragment for _, fragment in state.verifying}
    in_flight = state.spec.rounds.in_flight
    if _scripts_await_merges(state):
        in_flight = link_waits.rounds_of_pause(state)
    for fragment in state.fragments:
        if len(state.rounds) >= in_flight:
            return
        if fragment.index in verifying:
            continue  # More final contributions are about to be buffered.
        if link_waits.awaits_downloads(fragment, state, now):
            continue
        answered = fragment.in_hand.keys() | fragment.refused.keys()
        called = [m for m in eligibility.callable_for(fragment, state, now) if m.incarnation not in answered]
        held = eligibility.counted(state.members[incarnation] for incarnation in fragment.in_hand)
        if len(held) + len(eligibility.counted(called)) >= needed and state.round_of(fragment.index) is None:
            what = "the remaining work" if called else "the buffered work"
            reason = f"no worker is training: {what} is merged"
            is_of_pause = _scripts_await_merges(state)
            if is_of_pause:
                _clear_interval(state, now)
            yield from _open(state, fragment, called, reason, now, is_of_pause=is_of_pause)


def _clear_interval(state: State, now: float) -> None:
    """A pause merges all steps so far, so they must not make a round due as soon as it ends."""
    state.due_at = None
    for member in state.members.values():
        member.mark = float(member.steps)
        member.marked_at = now


def _scripts_await_merges(state: State) -> bool:
    """Whether the workers wait for the merge of their remaining work at every evaluation."""
    return state.job is not None and state.job.recipe.is_of_a_script


def _open(
    state: State, fragment: FragmentState, called: list[Member], reason: str, now: float, *, is_of_pause: bool = False
) -> Iterator[Instruction]:
    round_ = Round(
        number=state.next_round,
        fragment=fragment.index,
        base=fragment.version,
        opened_at=now,
        deadline_s=eligibility.deadline_s(state),
        called={m.incarnation for m in called},
        reason=reason,
        is_of_pause=is_of_pause,
    )
    for member in state.members.values():
        if member.serving is not None and member.deferred:
            member.serving.deferrals += 1
    state.next_round += 1
    fragment.opened_at = now
    fragment.opened_rate = max((m.report.learning_rate or 0.0 for m in called if m.report), default=0.0)
    state.next_fragment = (fragment.index + 1) % len(state.fragments)
    state.rounds[round_.number] = round_
    keep(fragment.recent, (round_.number, round_.base), ROUNDS_KEPT)
    yield Send(reason, call_of(round_, state), "opened")
    yield SetTimer("round deadline", "round deadline", round_.deadline_s, round_.number)
    yield from closing.review(state, round_, now)  # An abandoned round may have left buffered contributions.


def call_of(round_: Round, state: State, only: list[Member] | None = None) -> messages.Call:
    """Build a round's call message. `only` restricts it to members that are called late."""
    deferred = {member.incarnation for member in state.members.values() if member.deferred}
    return messages.Call(
        round=round_.number,
        fragment=round_.fragment,
        timeline=state.timeline,
        base=round_.base,
        called=sorted(round_.called if only is None else {m.incarnation for m in only}),
        deferred=sorted(deferred.union(state.slicing.deferred or ())),
        distant=sorted(m.incarnation for m in state.members.values() if m.distant),
    )


def memory_seen(state: State, share: float, now: float) -> Iterator[Instruction]:
    """Open no rounds while the server is nearly full, so that the payloads in flight still fit."""
    state.memory = share
    if not state.full and share >= FULL_MEMORY_SHARE:
        state.full = True
        yield Note(
            f"the server is {share:.0%} full: no round opens until it is below {RESUME_MEMORY_SHARE:.0%}; "
            "raise its maxmemory, or wait for payloads to expire",
            "server full",
            {"share": share},
        )
    elif state.full and share < RESUME_MEMORY_SHARE:
        state.full = False
        for member in state.members.values():  # their heartbeats could not be written
            member.seen_at = now
        yield Note(f"the server is {share:.0%} full: rounds open again", "server has room", {"share": share})
