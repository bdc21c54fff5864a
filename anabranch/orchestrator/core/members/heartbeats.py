"""Heartbeat processing: step counts, applied versions, ledger checks and held-out losses."""

from __future__ import annotations

from collections.abc import Iterator

from anabranch.orchestrator.core import evaluations, ranges, timelines
from anabranch.orchestrator.core.instructions import Instruction, Note
from anabranch.orchestrator.core.job import head_start, lifecycle, unchanged_loop
from anabranch.orchestrator.core.ledger import imbalance
from anabranch.orchestrator.core.members import deferral, joining, leaving
from anabranch.orchestrator.core.rounds import credit, eligibility, opening, outcomes
from anabranch.orchestrator.core.rounds.grace import average
from anabranch.orchestrator.core.state import Member, State
from anabranch.orchestrator.core.status import goodput
from anabranch.queue.protocol.messages import DATASET_SIZE, MAX_LOGGED, Progress

CREDIBLE_FACTOR = 4.0  # between a claimed step time and the observed one: reports are coalesced, averages lag


def progressed(state: State, sender: str, message: Progress, now: float) -> Iterator[Instruction]:
    """Take in a heartbeat, and make the decisions that its news allows."""
    member = yield from outcomes.speaker(state, message.incarnation, sender)
    if member is None:
        return
    fits = _fits(state, message)
    if fits and (reason := timelines.claim_of_newer(state, member, message)) is not None:
        yield from timelines.begin(state, reason)
    before = member.seen_at
    member.seen_at = now
    if not member.live and not member.left and not member.expelled:
        member.live = True
        member.gone = ""
        state.changed.add(member.incarnation)
        why = f"{member.name} is back: its heartbeat resumed before its token ledger was closed"
        yield Note(why, "back", leaving.who(member))
    could = _able(member, state, now)
    earlier = member.load
    fetched = joining.is_fetching(member, now)
    _take_steps(state, member, message, before, now)
    if message.downloading:
        member.downloading_at = now
    if not state.initialized and head_start.holds_its_own_model(message):
        if member.capacity is not None:
            head_start.reported(member, message)
            yield from ranges.serve_waiting(state)
    elif not state.initialized:
        yield from _look_for_a_lost_run(state, member, message)
    if fits:
        yield from _take_figures(state, member, message)
        if message.load is not None or earlier is not None:
            yield from deferral.look(state, member, earlier, max(0.0, now - before), now)
        if _able(member, state, now) != could:
            yield from opening.became_able(state, member, now)
        if member.capacity is not None and member.capacity.pace is not None:
            yield from unchanged_loop.review(state, now)
        if member.idle:
            yield from lifecycle.finish_training(state, now)
        if fetched and not joining.is_fetching(member, now):
            yield from joining.let_in_the_next(state, now)
    if message.heldout_loss is not None and not member.is_worker:
        evaluations.add_to_curve(state, message.heldout_loss, message.measured_tokens)


def _able(member: Member, state: State, now: float) -> tuple[bool, list[int], list[bool]]:
    """Return the inputs of a member's eligibility. If they change, a round may open."""
    return eligibility.paces(member, state, now), member.adopted, [tokens > 0 for tokens in member.held]


def _fits(state: State, message: Progress) -> bool:
    """Whether the heartbeat has as many fragments as the run."""
    count = len(state.fragments)
    return len(message.adopted) == len(message.held) == len(message.discarded) == len(message.pending) == count


def _look_for_a_lost_run(state: State, member: Member, message: Progress) -> Iterator[Instruction]:
    if not state.orphaned and any(version >= 0 for version in message.adopted):
        state.orphaned = True
        yield Note(
            f"{member.name} holds versions of this run, but the server has lost them all. No new model is "
            "initialized; continue from a checkpoint",
            "orphaned",
            leaving.who(member),
        )


def _keep_metrics(state: State, member: Member, message: Progress) -> None:
    """Store the metrics that have changed, so that a job's last ones outlive its workers."""
    kept = state.scores.logged
    before = member.report.logged if member.report is not None else {}
    for name, value in message.logged.items():
        has_room = name in kept or len(kept) < MAX_LOGGED
        if value is not None and value != before.get(name) and name != DATASET_SIZE and has_room:
            kept[name] = value


def _take_figures(state: State, member: Member, message: Progress) -> Iterator[Instruction]:
    _keep_metrics(state, member, message)
    member.report = message
    if member.capacity is not None:  # Only an accepted range request makes it one of the job's workers.
        member.capacity = message.capacity or member.capacity
        member.sync_cost.take(message)
    for index, discarded in enumerate(message.discarded):
        member.learn(index, message.processed, discarded)
    if message.timeline == state.timeline:  # Otherwise it reports outcomes and leases that were rolled back.
        member.adopted = message.adopted
        member.held = message.held
        goodput.look(member, state)
        yield from check_books(state, member)
        yield from ranges.reported(state, member, message.leased, message.leases)


def _take_steps(state: State, member: Member, message: Progress, before: float, now: float) -> None:
    """Count the steps since the report at `before`, capped by elapsed time so that a wrong counter cannot pace the
    run. Only steps after the last opening count toward the next, or each worker's report would open its own round."""
    if message.steps > member.steps:
        if member.stepped_at is None:
            member.mark = float(message.steps)
            member.steps = message.steps
        else:
            elapsed = max(0.0, now - before)
            gained = min(message.steps - member.steps, 1 + int(elapsed / credit.shortest_step_s(state)))
            member.steps += gained
            _observe(member, (now - member.stepped_at) / gained)
            # A long step spans several heartbeats: it began when the counter last advanced, not at the last report.
            began = member.stepped_at
            if began < member.marked_at:
                member.mark += gained * (member.marked_at - began) / (now - began)
        member.stepped_at = now
    elif (member.evaluating or _waits_for_others(state, member)) and member.stepped_at is not None:
        member.stepped_at = now  # Such a pause is neither a long step nor a sign of being stuck.
    if member.observed_s is None:
        member.step_s = message.step_s
    else:
        member.step_s = _credible(message.step_s, member.observed_s)


def _waits_for_others(state: State, member: Member) -> bool:
    is_in_job = state.job is not None and state.job.recipe.is_of_a_script
    return member.idle and is_in_job


def _credible(claimed: float, observed: float) -> float:
    """Clamp a reported step time to the observed one, because the grace window and deadline depend on it."""
    return min(max(claimed, observed / CREDIBLE_FACTOR), observed * CREDIBLE_FACTOR)


def _observe(member: Member, sample: float) -> None:
    """Update the observed step time. A long pause, such as a suspended laptop, counts as at most ten steps."""
    if sample > 0:
        old = member.observed_s
        member.observed_s = average(old, sample if old is None else min(sample, 10 * old))


def check_books(state: State, member: Member) -> Iterator[Instruction]:
    """Check that each fragment's ledger balances, once the member has read that fragment's last outcome."""
    message = member.report
    assert message is not None
    for index in range(len(state.fragments)):
        if message.read < member.outcome_read.get(index, 0) or (member.incarnation, index) in state.unmarked:
            continue
        difference = imbalance(
            member.account, index, message.processed, message.discarded[index], message.pending[index]
        )
        noted = member.imbalances.get(index, 0)
        if difference != noted:
            member.imbalances[index] = difference
            if difference:
                yield leaving.mismatch(state, member, index, difference)
