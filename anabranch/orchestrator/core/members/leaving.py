"""Graceful leaves, heartbeat timeouts, closing of token ledgers, and the choice of the initial model's sender."""

from __future__ import annotations

from collections.abc import Iterator

from anabranch.orchestrator.core import instructions, ranges
from anabranch.orchestrator.core.events import Received
from anabranch.orchestrator.core.job import links
from anabranch.orchestrator.core.ledger import COLUMNS, imbalance, weighted
from anabranch.orchestrator.core.rounds import eligibility, link_waits
from anabranch.orchestrator.core.state import DROPPED_KEPT, Departed, Member, State
from anabranch.queue.protocol import messages

FULL_LINK_HEARTBEATS = 10.0  # A full link drops packets, and so delays heartbeats.


def who(member: Member) -> dict[str, object]:
    return {"incarnation": member.incarnation, "name": member.name}


def leave(state: State, event: Received, message: messages.Farewell) -> Iterator[instructions.Instruction]:
    """Take a member's final counters from its last message, and mark it as gone."""
    yield instructions.Consume("farewell read", event.sender, (event.entry,))
    member = state.speaker(message.incarnation, event.sender)
    if member is None or member.left:
        return
    if len(message.figures) == len(state.fragments):
        for index, figures in enumerate(message.figures):
            member.learn(index, figures.processed, figures.discarded)
    ranges.parted(member, message)
    if member.expelled:
        return
    member.left = True
    reason = f"{member.name} left" + (f": {message.reason}" if message.reason else "")
    yield from go(state, member, reason, instructions.LogHints(departure="done" if message.reason == "done" else ""))


def _is_expired(member: Member, state: State, now: float) -> bool:
    silent_s = now - member.seen_at
    heartbeat_s = state.spec.workers.heartbeat_s
    if silent_s <= eligibility.EXPIRY_HEARTBEATS * heartbeat_s:
        return False
    return silent_s > FULL_LINK_HEARTBEATS * heartbeat_s or not _may_have_a_full_link(member, state)


def _may_have_a_full_link(member: Member, state: State) -> bool:
    """Nobody needs to take over from a spare. On a very slow link, joining again would cost minutes of downloads."""
    job = state.job
    if job is None or not member.is_worker:
        return False
    is_busy_spare = state.is_spare(member) and (member.downloading or member.uploading)
    joins_spares = member.capacity is None and bool(job.spares)
    if is_busy_spare or joins_spares:
        return True
    if not job.recipe.is_of_a_script:
        return False
    is_in_first_transfers = not member.transfer_s and (member.downloading or member.uploading)
    if is_in_first_transfers and sum(state.sizes) >= link_waits.LARGE_MODEL_PARAMETERS:
        return True
    return links.known_update_s(state, member.incarnation) >= links.VERY_SLOW_LINK_S


def expire(state: State, now: float) -> Iterator[instructions.Instruction]:
    """Mark members whose heartbeats stopped as gone. A heartbeat revives them until their ledger is closed."""
    if state.full:  # the server refuses heartbeats, too
        return
    for member in list(state.members.values()):
        if member.live and _is_expired(member, state, now):
            reason = f"{member.name}: no heartbeat for {now - member.seen_at:.1f} s"
            yield from go(state, member, reason, instructions.LogHints(departure="silent"))


def go(
    state: State, member: Member, reason: str, hints: instructions.LogHints = instructions.NO_HINTS
) -> Iterator[instructions.Instruction]:
    """Mark a member as gone. Its buffered contributions stay valid."""
    member.live = False
    member.gone = reason[: messages.REASON_LIMIT]
    # If it is still alive, it must stop pushing updates, or its ledger would never close.
    member.distant = False
    state.changed.add(member.incarnation)
    for round_ in state.rounds.values():
        round_.called.discard(member.incarnation)
    yield instructions.Note(reason, "gone", {**who(member), "left": member.left}, hints)
    yield from ask_for_init(state)


def ask_for_init(state: State) -> Iterator[instructions.Instruction]:
    """Request the initial model from one worker, unless a request is outstanding or an offer is being verified."""
    asked = state.members.get(state.asked_init)
    if (asked is None or not asked.live) and (candidates := init_candidates(state)):
        yield request_init(state, candidates[0])


def init_candidates(state: State) -> list[Member]:
    """Return the workers that can be asked for the initial model now, those on the server's machine first."""
    if state.initialized or state.stopped or state.orphaned or state.init_given or state.init_reading:
        return []
    if state.job is not None and not any(m.live and m.capacity for m in state.members.values()):
        return []  # The job of a head start is about to be forgotten.
    able = [m for m in state.members.values() if m.live and m.register.can_init and m.is_worker]
    # After a head start, the model must belong to the step at which the job began.
    fitting = [m for m in able if state.job is None or m.register.step == state.job.recipe.start]
    is_shared = state.initial is not None  # Several workers may have trained this model already.
    return sorted(fitting, key=lambda member: (not member.register.beside, is_shared and member.capacity is None))


def request_init(state: State, member: Member, helping: Member | None = None) -> instructions.Send:
    state.asked_init = member.incarnation
    together = [helping.name, member.name] if helping else []
    message = messages.SendInit(incarnation=member.incarnation, together=together)
    return instructions.Send(f"the initial model is requested from {member.name}", message, "init asked")


def mismatch(state: State, member: Member, fragment: int, difference: int) -> instructions.Note:
    state.count("ledger mismatches")
    return instructions.Note(
        f"ledger of {member.name}, fragment {fragment}: {difference} of {member.processed} tokens missing",
        "ledger mismatch",
        {**who(member), "fragment": fragment, "difference": difference},
    )


def close_finished(state: State) -> Iterator[instructions.Instruction]:
    """Close the ledgers of incarnations that are gone and whose contributions all have an outcome."""
    for member in list(state.members.values()):
        if member.live:
            continue
        if state.stopped and not state.rounds:
            yield from _drop_contributions(state, member)
        if not _has_open_contribution(state, member):
            yield from _close(state, member)


def close_before_leasing(state: State) -> Iterator[instructions.Instruction]:
    """Take back the ranges of a job's workers that have left, or a successor would train later batches first."""
    if state.initialized and state.data is not None and state.data.in_order:
        for member in [member for member in state.members.values() if member.left and member.leases]:
            if not _has_open_contribution(state, member):
                yield from _close(state, member)


def _drop_contributions(state: State, member: Member) -> Iterator[instructions.Instruction]:
    """Discard contributions that missed the run's last round."""
    for fragment in state.fragments:
        fragment.refused.pop(member.incarnation, None)
        offer = fragment.in_hand.pop(member.incarnation, None)
        if offer is not None:
            yield instructions.Consume("the run is over", member.name, (offer.entry,))
            yield instructions.Drop("the run is over", member.name, offer.entry)


def _has_open_contribution(state: State, member: Member) -> bool:
    number = member.incarnation
    return bool(member.fetching) or any(number in f.in_hand or number in f.refused for f in state.fragments)


def _close(state: State, member: Member) -> Iterator[instructions.Instruction]:
    if member.report is None or member.report.timeline != state.timeline:
        _forget_lost_outcomes(member)
    anything_lost = not member.left
    for index, (processed, discarded) in enumerate(member.known):
        lost = imbalance(member.account, index, processed=processed, discarded=discarded)
        anything_lost = anything_lost or lost > 0
        if lost > 0:
            member.account.add("lost", index, lost)
            yield instructions.Book("its incarnation ended", member.incarnation, index, "lost", lost)
        elif lost < 0:  # More tokens were recorded than it trained.
            yield mismatch(state, member, index, lost)
    yield from ranges.give_back(state, member, lost=anything_lost)
    if member.standing.times:
        state.doubted.pop(member.name, None)
        state.doubted[member.name] = member.standing
        for name in list(state.doubted)[:-DROPPED_KEPT]:
            del state.doubted[name]
    final = _final_ledger(state, member)
    state.bury(final)
    account = member.account
    state.departed_books = state.departed_books or [[0, 0, 0] for _ in state.fragments]
    for index, row in enumerate(state.departed_books):
        for column, name in enumerate(COLUMNS):
            row[column] += account.column(name)[index]
    del state.members[member.incarnation]
    state.changed.discard(member.incarnation)
    state.removed.add(member.incarnation)
    shared = any(m.name == member.name for m in state.members.values())
    reason = f"{member.name}'s token ledger is closed, {final.lost:.0f} tokens lost"
    yield instructions.CloseBooks(
        reason,
        member.incarnation,
        member.name,
        round(final.lost),
        tuple(zip(account.applied, account.rejected, account.lost, strict=True)),
        not shared,
    )
    yield instructions.Send(reason, messages.Closed(incarnations=[member.incarnation], reason=reason))


def _forget_lost_outcomes(member: Member) -> None:
    """Reconcile the counters of a member that never joined this timeline, and so saw outcomes that were rolled back.
    Tokens that it counts as discarded may be recorded as merged. Tokens that it carried over and resent on a lost
    version are recorded twice, as merged and as refused."""
    for index, (processed, discarded) in enumerate(member.known):
        settled = member.account.settled(index)
        beyond = settled + discarded - processed
        if beyond > 0:
            member.known[index] = max(processed, settled), max(0, discarded - beyond)


def _final_ledger(state: State, member: Member) -> Departed:
    sizes = state.sizes
    message = member.report
    final = Departed(
        incarnation=member.incarnation,
        name=member.name,
        role=member.role,
        processed=weighted([processed for processed, _ in member.known], sizes),
        discarded=weighted([discarded for _, discarded in member.known], sizes),
        seen_at=member.seen_at,
        away_s=member.away_s,
        left=member.left,
        expelled=member.expelled,
        gone=member.gone,
        helped=member.helped,
        **member.account.weighted(sizes),
    )
    if message is not None:
        final.train_s = message.train_s
        final.rest_s = message.rest_s
        final.life_s = message.life_s
        final.bytes_sent = message.bytes_sent
    return final
