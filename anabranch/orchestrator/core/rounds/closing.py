"""Progress of an open round: quorum, grace window, merge, commit or abandonment (see `stages.py`)."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import fmean
from typing import Literal

from anabranch.orchestrator.core.events import MergeFinished
from anabranch.orchestrator.core.instructions import Commit, Drop, Instruction, Merge, Send, SetTimer
from anabranch.orchestrator.core.job import pretraining, progress
from anabranch.orchestrator.core.members import agreement
from anabranch.orchestrator.core.rounds import (
    credit,
    eligibility,
    job_share,
    link_waits,
    outcomes,
    short_interval,
    slow_adopters,
    standstill,
    weighting,
)
from anabranch.orchestrator.core.rounds.grace import average
from anabranch.orchestrator.core.rounds.stages import OVER
from anabranch.orchestrator.core.state import Closed, Round, State
from anabranch.queue.protocol import messages

ROUNDS_BEFORE_REPUBLISHING = (
    3  # rounds on one version in which the others may reach a quorum without the refused workers
)

Passed = Literal["window", "deadline"] | None


def review(state: State, round_: Round, now: float, passed: Passed = None) -> Iterator[Instruction]:
    """Advance a round if possible. `passed` names the timer that has just fired."""
    if round_.stage in OVER:
        return
    arrived = len(eligibility.counting(state.fragments[round_.fragment], state))
    missing = eligibility.missing(round_, state)
    quorum = eligibility.quorum_of(round_, state)
    if arrived < quorum:
        if not arrived and not missing and not round_.called - eligibility.refused_in(round_, state):
            yield from _give_up(state, round_, "no called worker remains", now)
        elif passed == "deadline" or round_.stage == "overtime":
            yield from _give_up(state, round_, f"quorum {arrived}/{quorum}", now)
        elif passed == "window":
            round_.move("short")
        return
    if round_.quorum_at is None:
        round_.quorum_at = now
        if not round_.is_of_pause:
            state.averages.quorum_s = average(state.averages.quorum_s, now - round_.opened_at)
    if not missing:
        yield from _close(state, round_, "all arrived", now)
    elif passed == "window" or round_.stage == "short":
        yield from _close(state, round_, "grace expired", now)
    elif round_.stage == "collecting":
        round_.move("grace")
        if passed == "deadline":
            round_.move("overtime")
        yield from _wait_for_more(state, round_, now)
    elif passed == "deadline" and round_.stage == "grace":
        round_.move("overtime")


def review_all(state: State, now: float) -> Iterator[Instruction]:
    for round_ in list(state.rounds.values()):
        yield from review(state, round_, now)


def _wait_for_more(state: State, round_: Round, now: float) -> Iterator[Instruction]:
    assert round_.quorum_at is not None
    missing = eligibility.missing(round_, state)
    round_.grace_s = max(
        state.averages.grace_s(state.pacing),
        short_interval.grace_s(state, missing),
        link_waits.grace_s(state, missing),
    )
    left = round_.grace_s - (now - round_.quorum_at)
    if left > 0:
        yield SetTimer("grace", "grace", left, round_.number)
    else:
        yield from review(state, round_, now, "window")


def change_grace(state: State, now: float) -> Iterator[Instruction]:
    """A new grace setting acts at once, on windows that are open, too."""
    for round_ in list(state.rounds.values()):
        if round_.stage in ("grace", "overtime"):
            yield from _wait_for_more(state, round_, now)


def grace_over(state: State, number: int, now: float) -> Iterator[Instruction]:
    round_ = state.rounds.get(number)
    if round_ is None or round_.stage not in ("grace", "overtime"):
        return
    if link_waits.awaits_uploads(round_, state, now):
        yield SetTimer("an update is on its way", "grace", link_waits.RECHECK_S, number)
    else:
        yield from review(state, round_, now, "window")


def deadline_over(state: State, number: int, now: float) -> Iterator[Instruction]:
    round_ = state.rounds.get(number)
    if round_ is None:
        return
    if round_.stage == "collecting" and link_waits.awaits_uploads(round_, state, now):
        yield SetTimer("an update is on its way", "round deadline", link_waits.RECHECK_S, number)
    else:
        yield from review(state, round_, now, "deadline")


def _close(state: State, round_: Round, how: Closed, now: float) -> Iterator[Instruction]:
    """Close a round, and ask the driver to merge the contributions that have arrived."""
    fragment = state.fragments[round_.fragment]
    missing = eligibility.missing(round_, state)
    # The result must not depend on the order of arrival.
    offers = sorted(fragment.in_hand.values(), key=lambda offer: (offer.sender, offer.message.incarnation))
    round_.move("merging")
    round_.parts = tuple(zip(offers, credit.weights(state, offers), strict=True))
    round_.closed = how
    round_.closed_at = now
    waited = now - round_.opened_at
    round_.reason = f"{how} after {waited:.2f} s: {len(offers)} of {len(offers) + len(missing)}"
    if missing:
        round_.reason += ", without " + ", ".join(m.name for m in missing[:8])
    is_orthogonal = pretraining.needs_orthogonal_steps(state)
    if is_orthogonal:
        yield from pretraining.announce(state)
    yield Merge(
        round_.reason,
        round_.number,
        fragment.index,
        round_.base,
        round_.parts,
        last=progress.ends_on_a_slow_link(state),
        averaged=credit.averages(state),
        share=job_share.of_round(state, fragment, round_.parts),
        plain=credit.is_plain(state),
        orthogonal=is_orthogonal,
    )


def _give_up(state: State, round_: Round, reason: str, now: float) -> Iterator[Instruction]:
    """End a round that cannot merge. If updates were refused as invalid, republish the same weights, because only a
    new version makes their senders drop that work. This makes other updates stale, so it waits while they can
    merge."""
    fragment = state.fragments[round_.fragment]
    refused = fragment.refused
    senders = [state.members.get(incarnation) for incarnation in sorted(refused)]
    names = [member.name for member in senders if member is not None and member.live]
    others = len(eligibility.counting(fragment, state)) + len(eligibility.missing(round_, state))
    tried = sum(base == round_.base for _, base in fragment.recent)
    if not names or (others >= eligibility.quorum_of(round_, state) and tried < ROUNDS_BEFORE_REPUBLISHING):
        yield from abandon(state, round_, reason)
        return
    if round_.stage != "merging":
        round_.move("merging")
    state.failure = f"work of {', '.join(names[:8])} is refused"
    round_.parts = ()
    round_.closed = "all arrived"
    round_.closed_at = now
    round_.reason = (
        f"{reason}: the weights are republished unchanged, because updates to them were refused "
        f"({', '.join(names[:8])})"
    )
    yield Merge(round_.reason, round_.number, round_.fragment, round_.base, ())


def abandon(state: State, round_: Round, reason: str) -> Iterator[Instruction]:
    """Abandon a round. Contributions on the current version stay buffered."""
    state.failure = reason
    round_.move("abandoned")
    del state.rounds[round_.number]
    state.count("abandoned")
    message = messages.Abandoned(
        round=round_.number, fragment=round_.fragment, base=round_.base, reason=outcomes.shortened(reason)
    )
    yield Send(reason, message, "abandoned")


def merged(state: State, event: MergeFinished, now: float) -> Iterator[Instruction]:
    """Settle all contributions on the superseded version, and commit the uploaded one."""
    round_ = state.rounds.get(event.round)
    if round_ is None or round_.closed is None:
        return
    if event.claim is None:
        yield from _cannot_merge(state, round_, event, now)
        return
    fragment = state.fragments[round_.fragment]
    verdicts: list[messages.Verdict] = []
    yield from outcomes.book_all(state, fragment, round_, verdicts)
    fragment.version += 1
    fragment.digest = event.claim.digest
    fragment.merged_at = now
    round_.move("merged")
    del state.rounds[round_.number]
    if round_.parts:
        standstill.merged(state, now)
        fragment.merged_steps = fmean(offer.message.steps for offer, _ in round_.parts)
    state.count(round_.closed if round_.parts else "abandoned")
    if not round_.is_of_pause:
        state.committing.append(round_.closed_at)
    yield Commit(round_.reason, round_.number, fragment.index, fragment.version)
    message = messages.Merged(
        round=round_.number,
        fragment=fragment.index,
        timeline=state.timeline,
        version=fragment.version,
        claim=event.claim,
        closed=round_.closed,
        verdicts=verdicts,
        tokens=min(state.tokens, messages.MAX_TOKENS),
        reason=outcomes.shortened(round_.reason),
    )
    weights = [
        [offer.message.incarnation, offer.tokens, offer.message.steps, weight] for offer, weight in round_.parts
    ]
    if round_.quorum_at is not None:
        quorum_at = round_.quorum_at
    else:
        quorum_at = round_.closed_at
    lasted = {
        "quorum_s": round(quorum_at - round_.opened_at, 4),
        "waited_s": round(round_.closed_at - quorum_at, 4),  # the grace window
        "merge_s": round(now - round_.closed_at, 4),  # including the upload
    }
    yield Send(round_.reason, message, "merged" if round_.parts else "abandoned", {"weights": weights, **lasted})
    credit.merged(state, fragment, round_.parts)
    job_share.merged(state, fragment)
    slow_adopters.merged(state, fragment, round_)
    yield from agreement.merged(state, round_)
    yield from weighting.choose(state)


def _cannot_merge(state: State, round_: Round, event: MergeFinished, now: float) -> Iterator[Instruction]:
    """Refuse the contributions of a failed merge, or only the unreadable ones, so that the failure cannot repeat."""
    fragment = state.fragments[round_.fragment]
    reason = event.reason
    unread = {(sender, entry): gone for sender, entry, gone in event.unread}
    for offer, _ in round_.parts:
        incarnation = offer.message.incarnation
        if unread and (offer.sender, offer.entry) not in unread:
            continue
        held = fragment.in_hand.get(incarnation)
        if held is not None and held.is_same(offer):
            del fragment.in_hand[incarnation]
            yield Drop(reason, offer.sender, offer.entry)
            if unread.get((offer.sender, offer.entry)):
                yield from outcomes.ask_again(state.members[incarnation], offer, reason)
            else:
                yield from outcomes.refuse(state, state.members[incarnation], fragment, offer, reason)
    yield from _give_up(state, round_, reason, now)
