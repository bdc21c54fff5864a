"""Leaving: by a farewell or by silence, and closing an incarnation's ledger once all it sent has an outcome.

Where the one who leaves was to send version 0, another is asked for it.
"""

from __future__ import annotations

from collections.abc import Iterator

from anabranch.orchestrator.core import ranges
from anabranch.orchestrator.core.events import Heard
from anabranch.orchestrator.core.instructions import Book, CloseBooks, Consume, Drop, Instruction, Note, Tell
from anabranch.orchestrator.core.ledger import COLUMNS, imbalance, weighted
from anabranch.orchestrator.core.rounds import eligibility
from anabranch.orchestrator.core.state import DROPPED_KEPT, Departed, Member, State
from anabranch.queue.protocol import messages


def who(member: Member) -> dict[str, object]:
    return {"incarnation": member.incarnation, "name": member.name}


def leave(state: State, event: Heard, said: messages.Farewell) -> Iterator[Instruction]:
    yield Consume("farewell read", event.sender, (event.entry,))
    member = state.speaker(said.incarnation, event.sender)
    if member is None or member.left:
        return
    if len(said.figures) == len(state.fragments):
        for index, figures in enumerate(said.figures):
            member.learn(index, figures.processed, figures.discarded)
    ranges.parted(member, said)
    if member.expelled:
        return
    member.left = True
    yield from go(state, member, f"{member.name} left" + (f": {said.reason}" if said.reason else ""))


def expire(state: State, now: float) -> Iterator[Instruction]:
    """Take members off the live list whose heartbeats stopped. Nothing is booked yet: if a heartbeat comes before
    their ledger is closed, they are simply live again."""
    if state.full:  # the server refuses heartbeats, too
        return
    for member in list(state.members.values()):
        if member.live and eligibility.is_expired(member, state, now):
            yield from go(state, member, f"{member.name}: no heartbeat for {now - member.seen_at:.1f} s")


def go(state: State, member: Member, reason: str) -> Iterator[Instruction]:
    """Take a member off the live list. Its contributions in hand stay valid."""
    member.live, member.gone = False, reason[: messages.REASON_LIMIT]
    # Calls no longer name it: if it lives after all, it stops sending parcels, or its ledger would never be closed.
    member.distant = False
    state.changed.add(member.incarnation)
    for round_ in state.rounds.values():
        round_.called.discard(member.incarnation)
    yield Note(reason, "gone", {**who(member), "left": member.left})
    yield from ask_for_init(state)


def ask_for_init(state: State) -> Iterator[Instruction]:
    """Ask one member for version 0, if there is none yet, none is being read, and nobody who was asked is still
    here. An offer that comes while another one is read would be lost, since members make it once."""
    asked = state.members.get(state.asked_init)
    if state.born or state.stopped or state.orphaned or state.init_given or state.init_reading:
        return
    if asked is not None and asked.live:
        return
    candidate = next((m for m in state.members.values() if m.live and m.register.can_init and m.is_worker), None)
    if candidate is not None:
        state.asked_init = candidate.incarnation
        message = messages.SendInit(incarnation=candidate.incarnation)
        yield Tell(f"version 0 comes from {candidate.name}", message, "init asked")


def mismatch(state: State, member: Member, fragment: int, difference: int) -> Note:
    state.count("ledger mismatches")
    return Note(
        f"ledger of {member.name}, fragment {fragment}: {difference} of {member.processed} tokens missing",
        "ledger mismatch",
        {**who(member), "fragment": fragment, "difference": difference},
    )


def close_finished(state: State) -> Iterator[Instruction]:
    """Close the ledgers of incarnations that are gone and whose contributions all have an outcome."""
    for member in list(state.members.values()):
        if member.live:
            continue
        if state.stopped and not state.rounds:
            yield from _drop_contributions(state, member)
        if not _has_open_contribution(state, member):
            yield from _close(state, member)


def _drop_contributions(state: State, member: Member) -> Iterator[Instruction]:
    """Nothing is merged any more: what came too late for the last round is lost."""
    for fragment in state.fragments:
        fragment.refused.pop(member.incarnation, None)
        if (offer := fragment.in_hand.pop(member.incarnation, None)) is not None:
            yield Consume("the run is over", member.name, (offer.entry,))
            yield Drop("the run is over", member.name, offer.entry)


def _has_open_contribution(state: State, member: Member) -> bool:
    number = member.incarnation
    return bool(member.fetching) or any(number in f.in_hand or number in f.refused for f in state.fragments)


def _close(state: State, member: Member) -> Iterator[Instruction]:
    if member.report is None or member.report.timeline != state.timeline:
        _forget_lost_outcomes(member)
    anything_lost = not member.left
    for index, (processed, discarded) in enumerate(member.known):
        lost = imbalance(member.account, index, processed=processed, discarded=discarded)
        anything_lost = anything_lost or lost > 0
        if lost > 0:
            member.account.add("lost", index, lost)
            yield Book("its incarnation ended", member.incarnation, index, "lost", lost)
        elif lost < 0:  # more was booked than it ever trained
            yield mismatch(state, member, index, lost)
    yield from ranges.give_back(state, member, lost=anything_lost)
    if member.standing.times:
        state.doubted.pop(member.name, None)
        state.doubted[member.name] = member.standing
        for name in list(state.doubted)[:-DROPPED_KEPT]:
            del state.doubted[name]
    final = _final_books(state, member)
    state.bury(final)
    account = member.account
    state.departed_books = state.departed_books or [[0, 0, 0] for _ in state.fragments]
    for index, books in enumerate(state.departed_books):
        for column, name in enumerate(COLUMNS):
            books[column] += account.column(name)[index]
    del state.members[member.incarnation]
    state.changed.discard(member.incarnation)
    state.removed.add(member.incarnation)
    shared = any(m.name == member.name for m in state.members.values())
    reason = f"{member.name}'s books are closed, {final.lost:.0f} tokens lost"
    yield CloseBooks(
        reason,
        member.incarnation,
        member.name,
        round(final.lost),
        tuple(zip(account.applied, account.rejected, account.lost, strict=True)),
        not shared,
    )
    yield Tell(reason, messages.Closed(incarnations=[member.incarnation], reason=reason))


def _forget_lost_outcomes(member: Member) -> None:
    """It did not follow this timeline: outcomes that it was told may be lost, and have come out otherwise since. What
    it then counts as discarded, because fewer tokens were merged than it had sent, is in these books as merged. What
    it carried over instead, and sent once more on a version that is lost, is in them twice: merged and refused."""
    for index, (processed, discarded) in enumerate(member.known):
        settled = member.account.settled(index)
        beyond = settled + discarded - processed
        if beyond > 0:
            member.known[index] = max(processed, settled), max(0, discarded - beyond)


def _final_books(state: State, member: Member) -> Departed:
    sizes, said = state.sizes, member.report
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
    if said is not None:
        final.train_s, final.rest_s, final.life_s = said.train_s, said.rest_s, said.life_s
        final.bytes_sent = said.bytes_sent
    return final
