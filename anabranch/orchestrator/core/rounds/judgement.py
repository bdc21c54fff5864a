"""Validation of incoming contributions: first the envelope, then the payload."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from anabranch.orchestrator.core.events import Fetched, FetchFailed, Offer, Received
from anabranch.orchestrator.core.instructions import Consume, Drop, Fetch, Instruction, Note
from anabranch.orchestrator.core.job import strides
from anabranch.orchestrator.core.rounds import closing, credit, outcomes
from anabranch.orchestrator.core.state import FragmentState, Member, State
from anabranch.queue.protocol.messages import Contribution, Decline


def offered(state: State, event: Received, message: Contribution) -> Iterator[Instruction]:
    """Fetch or refuse a contribution whose envelope was read."""
    offer = Offer(event.sender, event.entry, message)
    member = state.speaker(message.incarnation, event.sender)
    if member is None:
        yield Consume("its incarnation has ended", event.sender, (event.entry,))
        yield from outcomes.unknown_sender(state, message.incarnation, event.sender)
        return
    if not member.is_worker or message.fragment >= len(state.fragments):
        reason = f"a member with role {member.role} sent a contribution for fragment {message.fragment}"
        yield from outcomes.useless(state, member, offer, reason)
        return
    if message.tokens > message.figures.processed:
        reason = f"{message.tokens} tokens sent, only {message.figures.processed} ever processed"
        yield from outcomes.useless(state, member, offer, reason)
        return
    member.learn(message.fragment, message.figures.processed, message.figures.discarded)
    fragment = state.fragments[message.fragment]
    # The digest decides, not the timeline, so work survives a rollback that did not change its base.
    if message.base > fragment.version:
        yield from outcomes.unknown_base(state, member, fragment, offer)
    elif offer.is_stale(fragment.version):
        yield from outcomes.superseded(state, member, fragment, offer)
    else:
        yield from _accept(state, member, fragment, offer)


def _accept(state: State, member: Member, fragment: FragmentState, offer: Offer) -> Iterator[Instruction]:
    """Fetch an answer on the current version or a pushed update, unless it is a duplicate or invalid."""
    incarnation = member.incarnation
    message = offer.message
    known = member.outcome(message)
    if known is not None:  # refused when the base was still unknown
        yield Consume("already settled", member.name, (offer.entry,))
        yield outcomes.repeat_outcome(member, message, known)
        return
    if message.push_number and member.is_history(message):  # an older copy of the inbox came back
        yield Consume("settled before the oldest remembered outcome", member.name, (offer.entry,))
        return
    round_ = state.round_of(fragment.index)
    if round_ is not None and any(part.message.incarnation == incarnation for part, _ in round_.parts):
        yield Consume("this round is merging an earlier contribution", member.name, (offer.entry,))
        return
    held = fragment.in_hand.get(incarnation)
    earlier = [o for o in member.fetching.values() if _replaces(message, o)]
    if held is not None and not _replaces(message, held):
        yield from outcomes.redundant(state, member, offer)
        return
    if held is not None:
        earlier.append(fragment.in_hand.pop(incarnation))
    for replaced in earlier:
        member.fetching.pop(replaced.entry, None)
        yield Drop("replaced", member.name, replaced.entry)
        yield Consume("replaced by a newer contribution", member.name, (replaced.entry,))
    fragment.refused.pop(incarnation, None)
    if member.expelled:
        yield from outcomes.refuse(state, member, fragment, offer, member.gone)
        return
    if message.base == fragment.version and message.base_digest != fragment.digest:
        yield from outcomes.refuse(state, member, fragment, offer, "its base weights differ from the run's (digest)")
        return
    member.fetching[offer.entry] = offer
    yield Fetch("verify", offer)


def _replaces(message: Contribution, earlier: Offer) -> bool:
    """Whether a contribution replaces an earlier one with the same base or push number."""
    return message.key == earlier.message.key


def fetched(state: State, event: Fetched, now: float) -> Iterator[Instruction]:
    """Buffer a verified contribution for the next merge, unless it is stale or its norm is an outlier."""
    member, offer = _still_wanted(state, event)
    if member is None or offer is None:
        yield Drop("replaced meanwhile", event.sender, event.entry)
        return
    fragment = state.fragments[offer.message.fragment]
    if offer.is_stale(fragment.version):
        yield Drop("superseded", offer.sender, offer.entry)
        yield from outcomes.superseded(state, member, fragment, offer)
        return
    if event.twin is None:
        member.twins.pop(fragment.index, None)
    else:
        member.twins[fragment.index] = event.twin
    offer = replace(offer, length=event.length, agreement=event.agreement)
    reason = credit.excessive_norm(state, member, offer, now) or strides.judge(state, offer)
    if reason is not None:
        yield Drop(reason, offer.sender, offer.entry)
        yield from outcomes.refuse(state, member, fragment, offer, reason)
        yield from strides.refused(state, offer, reason)
    else:
        counted = credit.capped_tokens(state, member, offer, now)
        if counted is not None:
            offer = replace(offer, counted=counted)
        yield from credit.note_capping(state, member, offer)
        fragment.in_hand[member.incarnation] = offer
        member.refused_for = ""
    round_ = state.round_of(fragment.index)
    if round_ is not None:
        yield from closing.review(state, round_, now)


def fetch_failed(state: State, event: FetchFailed, now: float) -> Iterator[Instruction]:
    """Ask again for a contribution whose payload is gone, and refuse one whose payload is unusable."""
    member, offer = _still_wanted(state, event)
    if member is None or offer is None:
        return
    fragment = state.fragments[offer.message.fragment]
    if offer.is_stale(fragment.version):
        yield from outcomes.superseded(state, member, fragment, offer)
    elif event.gone:
        yield from outcomes.ask_again(member, offer, event.reason)
    else:
        yield from outcomes.refuse(state, member, fragment, offer, event.reason)
        yield from strides.refused(state, offer, event.reason)
        round_ = state.round_of(fragment.index)
        if round_ is not None:
            yield from closing.review(state, round_, now)


def refuse_all(state: State, member: Member, reason: str) -> Iterator[Instruction]:
    """Refuse everything a member has sent that is not being merged yet."""
    offers = list(member.fetching.values())
    member.fetching.clear()
    merging = [offer for round_ in state.rounds.values() for offer, _ in round_.parts]
    for fragment in state.fragments:
        held = fragment.in_hand.get(member.incarnation)
        if held is not None and held not in merging:
            offers.append(fragment.in_hand.pop(member.incarnation))
    for offer in offers:
        yield Drop(reason, member.name, offer.entry)
        yield from outcomes.refuse(state, member, state.fragments[offer.message.fragment], offer, reason)


def _still_wanted(state: State, event: Fetched | FetchFailed) -> tuple[Member | None, Offer | None]:
    member = state.members.get(event.incarnation)
    if member is None:
        return None, None
    return member, member.fetching.pop(event.entry, None)


def declined(state: State, event: Received, message: Decline, now: float) -> Iterator[Instruction]:
    """Stop waiting for a worker that cannot answer a round's call."""
    yield Consume("decline read", event.sender, (event.entry,))
    member = state.speaker(message.incarnation, event.sender)
    round_ = state.rounds.get(message.round)
    if member is None or round_ is None or message.incarnation not in round_.called:
        return
    round_.called.discard(message.incarnation)
    round_.declined.add(message.incarnation)
    details = {"round": message.round, "fragment": message.fragment}
    yield Note(
        f"{member.name} declined round {message.round}: {message.reason}",
        "declined",
        {**details, "incarnation": message.incarnation, "name": member.name},
    )
    yield from closing.review(state, round_, now)
