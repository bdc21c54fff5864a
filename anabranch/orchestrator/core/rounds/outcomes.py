"""Outcomes of contributions: their entry in the token ledger and the verdict sent to the worker.

An answer to a call is settled once its base is superseded, because until then a better one may replace it. A pushed
update is settled when it is merged or refused.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator

from anabranch.orchestrator.core.events import Offer
from anabranch.orchestrator.core.instructions import Book, Consume, Drop, Instruction, Note, Send
from anabranch.orchestrator.core.ledger import Column
from anabranch.orchestrator.core.rounds import eligibility
from anabranch.orchestrator.core.state import FragmentState, Member, RefusedAnswer, Round, State
from anabranch.queue.protocol.messages import (
    VERDICT_REASON_LIMIT,
    Closed,
    Contribution,
    Outcome,
    Rejection,
    Resend,
    Verdict,
    Verdicts,
)

QUARANTINED = "quarantined: its updates disagree with the others'"


def shortened(reason: str) -> str:
    return reason[:VERDICT_REASON_LIMIT]


def ask_again(member: Member, offer: Offer, reason: str) -> Iterator[Instruction]:
    """Ask for a contribution once more whose payload expired or was deleted."""
    fragment, base, push_number = offer.message.key
    resend = Resend(incarnation=member.incarnation, fragment=fragment, base=base, parcel=push_number)
    yield Consume("its payload is gone", member.name, (offer.entry,))
    yield Send(f"payload of {member.name} is gone: {reason}", resend, "resend")


# --- invalid contributions --------------------------------------------------------------------------------


def refuse(state: State, member: Member, fragment: FragmentState, offer: Offer, reason: str) -> Iterator[Instruction]:
    """Refuse an invalid contribution. An answer is not settled yet, because a valid one may follow."""
    member.refused_for = shortened(reason)
    yield from _turn_down(state, member, offer, reason, "contributions refused", "refused")
    if offer.message.push_number:
        yield from _book_rejected(state, member, offer, reason)
        return
    round_ = state.round_of(fragment.index)
    number = round_.number if round_ is not None else 0
    fragment.refused[member.incarnation] = RefusedAnswer(offer.message.tokens, reason, number)


def unknown_base(state: State, member: Member, fragment: FragmentState, offer: Offer) -> Iterator[Instruction]:
    message = offer.message
    reason = f"unknown base: version {message.base} of fragment {fragment.index}, the run is at {fragment.version}"
    if message.timeline != state.timeline:
        reason = f"unknown base: timeline {message.timeline or '(none)'}, the run is on {state.timeline}"
    yield from _turn_down(state, member, offer, reason, "contributions refused", "refused")
    if member.outcome(message) is None:
        yield from _book_rejected(state, member, offer, reason)


def redundant(state: State, member: Member, offer: Offer) -> Iterator[Instruction]:
    """Refuse a contribution while one of another kind waits to be merged: both may hold the same work."""
    reason = "another contribution to this fragment is waiting to be merged"
    yield from _turn_down(state, member, offer, reason, "contributions refused", "refused")
    yield from _book_rejected(state, member, offer, reason)


def useless(state: State, member: Member, offer: Offer, reason: str) -> Iterator[Instruction]:
    """Refuse a malformed contribution without a ledger entry."""
    yield Consume("refused", member.name, (offer.entry,))
    yield Note(f"contribution of {member.name} refused: {reason}", "refused", {"incarnation": member.incarnation})


# --- after its base was superseded ------------------------------------------------------------------------


def superseded(state: State, member: Member, fragment: FragmentState, offer: Offer) -> Iterator[Instruction]:
    """Settle a contribution that arrives after its base was superseded. If it comes again it gets the same answer."""
    message = offer.message
    known = member.outcome(message)
    if known is None and member.is_history(message):  # an older copy of the inbox came back
        known = (message.base, False, _dropped(state, message))
    if known is not None:
        yield Consume("its base is superseded", member.name, (offer.entry,))
        yield repeat_outcome(member, message, known)
        return
    if (message.round, message.base) in fragment.recent:
        why = Rejection.LATE
    else:
        why = Rejection.STALE
    reason = f"{why}: based on version {message.base}, the run is at {fragment.version}"
    yield from _turn_down(state, member, offer, reason, f"contributions {why}", "its base is superseded")
    yield from _book_rejected(state, member, offer, reason)


def repeat_outcome(member: Member, message: Contribution, outcome: Outcome) -> Send:
    _, applied, tokens = outcome
    verdict = _verdict(message, tokens, "outcome repeated", applied=applied)
    return Send("outcome repeated", Verdicts(verdicts=[verdict]), "settled")


# --- with a commit ----------------------------------------------------------------------------------------


def book_all(state: State, fragment: FragmentState, round_: Round, verdicts: list[Verdict]) -> Iterator[Instruction]:
    """Settle a commit's parts and all answers on its base, appending to `verdicts`. Late pushes stay buffered."""

    def settle(verdict: Verdict, reason: str, counted: int | None = None) -> Iterator[Book]:
        verdicts.append(verdict)
        yield from _settle(state, verdict, reason, counted)

    applied = {offer.message.incarnation for offer, _ in round_.parts}
    for offer, weight in round_.parts:
        message = offer.message
        member = state.members[message.incarnation]
        if weight:
            member.last_round = round_.number
            member.helped = not message.push_number or eligibility.is_in_time(member, state)
            member.counted[fragment.index] = member.counted.get(fragment.index, 0) + message.steps
            state.applied_parameter_tokens += offer.tokens * fragment.size
            yield from settle(_verdict(message, message.tokens, "", applied=True), round_.reason, offer.tokens)
        else:
            yield from settle(_verdict(message, message.tokens, QUARANTINED, applied=False), QUARANTINED)
        yield Consume("merged", offer.sender, (offer.entry,))
        if message.push_number:  # an answer's payload goes with its base
            yield Drop("merged", offer.sender, offer.entry)
        fragment.in_hand.pop(message.incarnation, None)
    for _, offer in sorted(fragment.in_hand.items()):
        if not offer.message.push_number:
            reason = f"{Rejection.LATE}: the round had closed"
            yield from settle(_verdict(offer.message, _dropped(state, offer.message), reason, applied=False), reason)
            yield Consume("late", offer.sender, (offer.entry,))
            yield Drop("late", offer.sender, offer.entry)
    for incarnation, refusal in sorted(fragment.refused.items()):
        if incarnation in state.members and incarnation not in applied:
            verdict = Verdict(
                incarnation=incarnation,
                fragment=fragment.index,
                base=fragment.version,
                applied=False,
                tokens=refusal.tokens,
                reason=shortened(refusal.reason),
            )
            yield from settle(verdict, refusal.reason)
    fragment.in_hand = {i: offer for i, offer in fragment.in_hand.items() if offer.message.push_number}
    fragment.refused.clear()


# --- unknown senders --------------------------------------------------------------------------------------


def speaker(state: State, incarnation: int, sender: str) -> Generator[Instruction, None, Member | None]:
    """Return the sending member (use `yield from`), or handle an unknown sender and return None."""
    member = state.speaker(incarnation, sender)
    if member is None:
        yield from unknown_sender(state, incarnation, sender)
    return member


def unknown_sender(state: State, incarnation: int, sender: str) -> Iterator[Instruction]:
    """Tell a sender that its incarnation has ended. If that belongs to another member, only refuse the message."""
    owner = state.members.get(incarnation)
    if owner is None:
        reason = f"{sender} sent a message as incarnation {incarnation}, which has ended"
        yield Send(reason, Closed(incarnations=[incarnation], reason=reason), "told closed")
        return
    state.count("messages refused")
    yield Note(f"message of {sender} refused: incarnation {incarnation} is {owner.name}", "refused", {"name": sender})


# --- shared steps -----------------------------------------------------------------------------------------


def _turn_down(
    state: State, member: Member, offer: Offer, reason: str, counted: str, why_consumed: str
) -> Iterator[Instruction]:
    message = offer.message
    state.count(counted)
    yield Consume(why_consumed, member.name, (offer.entry,))
    details = {
        "incarnation": member.incarnation,
        "name": member.name,
        "fragment": message.fragment,
        "base": message.base,
    }
    yield Note(reason, "rejected", {**details, "tokens": message.tokens})


def _book_rejected(state: State, member: Member, offer: Offer, reason: str) -> Iterator[Instruction]:
    message = offer.message
    verdict = _verdict(message, _dropped(state, message), reason, applied=False)
    yield from _settle(state, verdict, reason)
    yield Send(reason, Verdicts(verdicts=[verdict]), "settled")


def _dropped(state: State, message: Contribution) -> int:
    """Return the tokens lost with an unmerged contribution. Late answers can carry over; pushed updates cannot."""
    if message.push_number or state.spec.workers.adoption == "overwrite":
        return message.tokens
    return 0


def _settle(state: State, verdict: Verdict, reason: str, counted: int | None = None) -> Iterator[Book]:
    """Record an outcome. Tokens beyond `counted` are recorded as rejected, although the verdict is "applied"."""
    member = state.members[verdict.incarnation]
    fragment = verdict.fragment
    column: Column = "applied" if verdict.applied else "rejected"
    tokens = verdict.tokens if counted is None else counted
    member.account.add(column, fragment, tokens)
    member.remember(verdict)
    state.unmarked.append((member.incarnation, fragment))
    state.changed.add(member.incarnation)
    yield Book(reason, member.incarnation, fragment, column, tokens)
    beyond = verdict.tokens - tokens
    if beyond > 0:
        member.account.add("rejected", fragment, beyond)
        yield Book("tokens above the cap", member.incarnation, fragment, "rejected", beyond)


def _verdict(message: Contribution, tokens: int, reason: str, *, applied: bool) -> Verdict:
    fragment, base, push_number = message.key
    return Verdict(
        incarnation=message.incarnation,
        fragment=fragment,
        base=base,
        applied=applied,
        tokens=tokens,
        reason=shortened(reason),
        parcel=push_number,
    )
