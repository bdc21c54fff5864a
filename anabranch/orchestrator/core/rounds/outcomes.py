"""What became of these tokens? Every way in which a contribution gets its outcome, and how it is booked and told.

An answer to a call is booked when its base is superseded, since a better one may come until then: with the commit
that does it, or when it is read after that. A parcel is booked with the merge that takes it, or when it is refused.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator

from anabranch.orchestrator.core.events import Offer
from anabranch.orchestrator.core.instructions import Book, Consume, Drop, Instruction, Note, Tell
from anabranch.orchestrator.core.ledger import Column
from anabranch.orchestrator.core.rounds import eligibility
from anabranch.orchestrator.core.state import Fragment, Member, Refusal, Round, State
from anabranch.queue.protocol.messages import (
    VERDICT_REASON_LIMIT,
    Closed,
    Contribution,
    Outcome,
    Resend,
    Verdict,
    Verdicts,
)

SET_ASIDE = "set aside: its work goes against the others'"


def shortened(reason: str) -> str:
    return reason[:VERDICT_REASON_LIMIT]


def ask_again(member: Member, offer: Offer, reason: str) -> Iterator[Instruction]:
    """Ask for a contribution once more whose payload expired or was deleted."""
    fragment, base, parcel = offer.message.key
    resend = Resend(incarnation=member.incarnation, fragment=fragment, base=base, parcel=parcel)
    yield Consume("its payload is gone", member.name, (offer.entry,))
    yield Tell(f"payload of {member.name} is gone: {reason}", resend, "resend")


# --- refused for what it is -------------------------------------------------------------------------------


def refuse(state: State, member: Member, fragment: Fragment, offer: Offer, reason: str) -> Iterator[Instruction]:
    """Refuse a contribution for what it is. An answer is not booked yet: a better one may still come."""
    member.refused_for = shortened(reason)
    yield from _turn_down(state, member, offer, reason, "contributions refused", "refused")
    if offer.message.parcel:
        yield from _book_rejected(state, member, offer, reason)
        return
    round_ = state.round_of(fragment.index)
    number = round_.number if round_ is not None else 0
    fragment.refused[member.incarnation] = Refusal(offer.message.tokens, reason, number)


def unknown_base(state: State, member: Member, fragment: Fragment, offer: Offer) -> Iterator[Instruction]:
    said = offer.message
    reason = f"unknown base: version {said.base} of fragment {fragment.index}, the run is at {fragment.version}"
    if said.timeline != state.timeline:
        reason = f"unknown base: timeline {said.timeline or '(none)'}, the run is on {state.timeline}"
    yield from _turn_down(state, member, offer, reason, "contributions refused", "refused")
    if member.outcome(said) is None:
        yield from _book_rejected(state, member, offer, reason)


def redundant(state: State, member: Member, offer: Offer) -> Iterator[Instruction]:
    """Refuse a contribution while one of another kind waits to be merged: both may hold the same work."""
    reason = "another one of this fragment waits to be merged"
    yield from _turn_down(state, member, offer, reason, "contributions refused", "refused")
    yield from _book_rejected(state, member, offer, reason)


def useless(state: State, member: Member, offer: Offer, reason: str) -> Iterator[Instruction]:
    """Refuse what cannot be a contribution at all. There is nothing to book."""
    yield Consume("refused", member.name, (offer.entry,))
    yield Note(f"contribution of {member.name} refused: {reason}", "refused", {"incarnation": member.incarnation})


# --- after its base was superseded ------------------------------------------------------------------------


def superseded(state: State, member: Member, fragment: Fragment, offer: Offer) -> Iterator[Instruction]:
    """Settle a contribution that arrives after its base was superseded. If it comes again it gets the same answer."""
    said = offer.message
    known = member.outcome(said)
    if known is None and member.is_history(said):  # an older copy of the inbox came back
        known = (said.base, False, _dropped(state, said))
    if known is not None:
        yield Consume("its base is superseded", member.name, (offer.entry,))
        yield told_again(member, said, known)
        return
    late = (said.round, said.base) in fragment.recent
    reason = ("late" if late else "stale") + f": based on version {said.base}, the run is at {fragment.version}"
    counted = "contributions late" if late else "contributions stale"
    yield from _turn_down(state, member, offer, reason, counted, "its base is superseded")
    yield from _book_rejected(state, member, offer, reason)


def told_again(member: Member, said: Contribution, outcome: Outcome) -> Tell:
    _, applied, tokens = outcome
    verdict = _verdict(said, tokens, "told again", applied=applied)
    return Tell("told again", Verdicts(verdicts=[verdict]), "settled")


# --- with a commit ----------------------------------------------------------------------------------------


def book_all(state: State, fragment: Fragment, round_: Round, verdicts: list[Verdict]) -> Iterator[Instruction]:
    """Book what a commit contains, and every answer on the base that it supersedes. Parcels that came too late for it
    stay in hand. The verdicts are appended to the list given."""

    def settle(verdict: Verdict, reason: str, counted: int | None = None) -> Iterator[Book]:
        verdicts.append(verdict)
        yield from _settle(state, verdict, reason, counted)

    applied = {offer.message.incarnation for offer, _ in round_.parts}
    for offer, weight in round_.parts:
        said = offer.message
        member = state.members[said.incarnation]
        if weight:
            member.last_round = round_.number
            member.helped = not said.parcel or eligibility.is_in_time(member, state)
            member.counted[fragment.index] = member.counted.get(fragment.index, 0) + said.steps
            state.applied_parameter_tokens += offer.tokens * fragment.size
            yield from settle(_verdict(said, said.tokens, "", applied=True), round_.reason, offer.tokens)
        else:
            yield from settle(_verdict(said, said.tokens, SET_ASIDE, applied=False), SET_ASIDE)
        yield Consume("merged", offer.sender, (offer.entry,))
        if said.parcel:  # an answer's payload goes with its base
            yield Drop("merged", offer.sender, offer.entry)
        fragment.in_hand.pop(said.incarnation, None)
    for _, offer in sorted(fragment.in_hand.items()):
        if not offer.message.parcel:
            reason = "late: the round had closed"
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
    fragment.in_hand = {i: offer for i, offer in fragment.in_hand.items() if offer.message.parcel}
    fragment.refused.clear()


# --- whose sender is nobody any more ----------------------------------------------------------------------


def speaker(state: State, incarnation: int, sender: str) -> Generator[Instruction, None, Member | None]:
    """The member that sent a message, for `yield from`. If it is none (any more) the sender is told why, and this is
    None."""
    member = state.speaker(incarnation, sender)
    if member is None:
        yield from speaks_for_none(state, incarnation, sender)
    return member


def speaks_for_none(state: State, incarnation: int, sender: str) -> Iterator[Instruction]:
    """Answer a sender that is not this incarnation. If the incarnation is over it is told so; if it is another
    member, that one must not be sent away."""
    if (owner := state.members.get(incarnation)) is None:
        reason = f"{sender} speaks for incarnation {incarnation}, which is over"
        yield Tell(reason, Closed(incarnations=[incarnation], reason=reason), "told closed")
        return
    state.count("messages refused")
    yield Note(f"message of {sender} refused: incarnation {incarnation} is {owner.name}", "refused", {"name": sender})


# --- the same for all -------------------------------------------------------------------------------------


def _turn_down(
    state: State, member: Member, offer: Offer, reason: str, counted: str, why_consumed: str
) -> Iterator[Instruction]:
    said = offer.message
    state.count(counted)
    yield Consume(why_consumed, member.name, (offer.entry,))
    details = {"incarnation": member.incarnation, "name": member.name, "fragment": said.fragment, "base": said.base}
    yield Note(reason, "rejected", {**details, "tokens": said.tokens})


def _book_rejected(state: State, member: Member, offer: Offer, reason: str) -> Iterator[Instruction]:
    said = offer.message
    verdict = _verdict(said, _dropped(state, said), reason, applied=False)
    yield from _settle(state, verdict, reason)
    yield Tell(reason, Verdicts(verdicts=[verdict]), "settled")


def _dropped(state: State, said: Contribution) -> int:
    """How many tokens are lost with a contribution that is not merged: none of a late answer, if the sender carries
    its work over to the next version. What it sent as a parcel it does not send again."""
    return said.tokens if said.parcel or state.spec.workers.adoption == "overwrite" else 0


def _settle(state: State, verdict: Verdict, reason: str, counted: int | None = None) -> Iterator[Book]:
    """Give a contribution its outcome in the ledger. `counted`: of its tokens; the others are booked as rejected,
    though its sender hears that its work was merged."""
    member, fragment = state.members[verdict.incarnation], verdict.fragment
    column: Column = "applied" if verdict.applied else "rejected"
    tokens = verdict.tokens if counted is None else counted
    member.account.add(column, fragment, tokens)
    member.remember(verdict)
    state.unmarked.append((member.incarnation, fragment))
    state.changed.add(member.incarnation)
    yield Book(reason, member.incarnation, fragment, column, tokens)
    if (beyond := verdict.tokens - tokens) > 0:
        member.account.add("rejected", fragment, beyond)
        yield Book("more tokens than count", member.incarnation, fragment, "rejected", beyond)


def _verdict(said: Contribution, tokens: int, reason: str, *, applied: bool) -> Verdict:
    fragment, base, parcel = said.key
    return Verdict(
        incarnation=said.incarnation,
        fragment=fragment,
        base=base,
        applied=applied,
        tokens=tokens,
        reason=shortened(reason),
        parcel=parcel,
    )
