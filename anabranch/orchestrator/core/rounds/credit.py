"""What a contribution counts for: tokens, steps and lengths are its sender's word.

Nobody can prove what it trained on. But a worker made no more steps than time allows, and one that is many times as
fast as the median worker would be odd (`limits.speed_factor`): what is claimed beyond that counts neither in a merge
nor in the run's tokens, which learning rates and H follow. And no honest Δ is many times as long as the others'.

With fewer than `CROWD` workers nobody can tell who is odd, and everybody is believed. Contributions that were not
measured, those in journals of earlier releases, count as they did.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence

from anabranch._util.values import brief
from anabranch.merge.average import token_weight
from anabranch.orchestrator.core.events import Offer
from anabranch.orchestrator.core.instructions import Instruction, Note
from anabranch.orchestrator.core.members import datasets
from anabranch.orchestrator.core.rounds.grace import average
from anabranch.orchestrator.core.state import Fragment, Member, State

CROWD = 3
SETTLED = 50  # steps of a worker: before that its learning rate may be warming up, and its Δ grow a hundredfold
LONGEST = 10.0  # times what is usual for a Δ
EARNED = 2.0  # times what a worker weighed until now, or the median: no weight comes all at once


def middle(figures: Sequence[float]) -> float:
    """The median; of two in the middle the smaller one."""
    return sorted(figures)[(len(figures) - 1) // 2]


# --- how long -----------------------------------------------------------------------------------------------


def too_long(state: State, member: Member, offer: Offer, now: float) -> str | None:
    """Why a contribution is refused for its length; None if it is not. It may go many times as far as is usual, or
    as far for each of its steps: fast workers make more of them. What is usual is the median of the newest ones of
    workers that have settled, refused ones among them: where most have longer ones than before, that is so. Until
    there is a crowd of them everybody is believed; a merge goes no further than its median all the same."""
    if offer.length is None:
        return None
    fragment = state.fragments[offer.message.fragment]
    stride = offer.length / _possible(state, member, offer, now)
    fragment.lengths[member.incarnation] = offer.length, stride
    if offer.length <= LONGEST * fragment.length or stride <= LONGEST * fragment.stride:
        return None
    if (found := _usual(state, fragment)) is None:
        return None
    usual, usual_stride = max(found[0], fragment.length), max(found[1], fragment.stride)
    if offer.length <= LONGEST * usual or stride <= LONGEST * usual_stride:
        return None
    return f"its update is {brief(offer.length / usual)} times as long as usual for fragment {fragment.index}"


def _usual(state: State, fragment: Fragment) -> tuple[float, float] | None:
    """Length, and length per step, of the workers' newest Δ; None if too few are known. One of length zero says
    nothing: its worker's data does not reach this part of the model, or it is frozen there."""
    members = state.members
    moved = {i: both for i, both in fragment.lengths.items() if both[0] > 0 and i in members}
    settled = [both for i, both in moved.items() if members[i].steps >= SETTLED]
    if len(settled) < CROWD:
        return None
    lengths, strides = zip(*settled, strict=True)
    return middle(lengths), middle(strides)


def _possible(state: State, member: Member, offer: Offer, now: float) -> int:
    """How many steps a contribution may hold: no more than the worker made since the last one that was merged."""
    unheard = 1 + int(max(0.0, now - member.seen_at) / shortest_step_s(state))  # since its last heartbeat
    made = member.steps + unheard - member.counted.get(offer.message.fragment, 0)
    return min(offer.message.steps, max(1, made))


# --- how much -----------------------------------------------------------------------------------------------


def compare(state: State) -> None:
    """Look what is usual now. Once for each merge: asking all members for each contribution would cost too much. Of
    those alone whose steps were seen: until then a worker's step time is that of the first, which may have compiled
    the model."""
    workers = [m for m in state.members.values() if m.live and m.is_worker and m.observed_s and m.processed]
    crowd = len(workers) >= CROWD
    state.usual_batch = middle([member.processed / member.steps for member in workers]) if crowd else 0.0
    state.usual_step_s = middle([member.step_s for member in workers]) if crowd else 0.0


def speed(member: Member) -> float:
    """Tokens per second, as it says."""
    return member.processed / max(1, member.steps) / member.step_s if member.step_s > 0 else 0.0


def most_speed(state: State) -> float:
    """Tokens per second that a worker may count for."""
    factor = state.spec.limits.speed_factor
    if factor is None or not state.usual_batch or not state.usual_step_s:
        return math.inf
    return factor * state.usual_batch / state.usual_step_s


def shortest_step_s(state: State) -> float:
    """A worker's step counter goes no faster."""
    factor, least_s = state.spec.limits.speed_factor, state.spec.workers.min_step_s
    return least_s if factor is None else max(least_s, state.usual_step_s / factor)


def tokens(state: State, member: Member, offer: Offer, now: float) -> int | None:
    """How many of a contribution's tokens count; None: all."""
    said, factor = offer.message, state.spec.limits.speed_factor
    if offer.length is None or factor is None:
        return None
    if not state.usual_batch:  # nothing was merged yet
        compare(state)
    if not state.usual_batch:
        return None
    steps = _possible(state, member, offer, now)
    slower = member.step_s / state.usual_step_s if member.step_s and state.usual_step_s else 1.0
    counted = max(1, int(min(steps * slower * factor * state.usual_batch, said.tokens)))
    return counted if counted < said.tokens else None


def noted(state: State, member: Member, offer: Offer) -> Iterator[Instruction]:
    """Say what does not count, when that begins."""
    said, before = offer.message, member.overclaims
    member.overclaims = ""
    if offer.counted is None:
        return
    member.overclaims = (
        f"of {said.tokens:,} tokens that {member.name} claims for {said.steps:,} steps {offer.counted:,} count"
    )
    if not before:
        state.count("claims cut")
        details = {"incarnation": member.incarnation, "name": member.name, "fragment": said.fragment}
        yield Note(member.overclaims, "claim cut", {**details, "tokens": said.tokens, "counted": offer.counted})


def weights(state: State, offers: Sequence[Offer]) -> list[float]:
    """The weights by `merge.weighting`; zero for a quarantined worker. A parcel may hold the tokens of many versions,
    so its token weight is capped at that of the heaviest answer."""
    sizes = datasets.weights(state) if state.spec.merge.weighting == "dataset" else {}
    found = [_weight(state, offer, sizes) for offer in offers]
    usual = _usual_weight(offers, found)
    found = [min(w, _most(state, offer) * usual) for w, offer in zip(found, offers, strict=True)]
    if state.spec.merge.weighting != "tokens":
        return found
    answers = [w for w, offer in zip(found, offers, strict=True) if w and not offer.message.parcel]
    most = max(answers, default=math.inf)
    return [min(w, most) if offer.message.parcel else w for w, offer in zip(found, offers, strict=True)]


def merged(state: State, fragment: Fragment, parts: Sequence[tuple[Offer, float]]) -> None:
    """Learn from a merge what is usual."""
    if all(offer.length is None for offer, _ in parts):
        return
    fragment.lengths = {i: length for i, length in fragment.lengths.items() if i in state.members}
    if (usual_length := _usual(state, fragment)) is not None:
        fragment.length, fragment.stride = usual_length
    compare(state)
    usual = _usual_weight([offer for offer, _ in parts], [weight for _, weight in parts])
    for offer, weight in parts:
        member = state.members.get(offer.message.incarnation)
        if member is not None and weight and usual < math.inf:
            member.weight = average(member.weight, weight / usual)


def _weight(state: State, offer: Offer, sizes: Mapping[int, float]) -> float:
    incarnation = offer.message.incarnation
    if state.members[incarnation].standing.aside:
        return 0.0
    match state.spec.merge.weighting:
        case "tokens":
            return token_weight(offer.tokens, offer.message.steps)
        case "dataset":
            return sizes[incarnation]
        case "equal":
            return 1.0


def _usual_weight(offers: Sequence[Offer], found: Sequence[float]) -> float:
    """The median weight; infinite if too few were measured for one: where others are much slower, a fast worker is
    often alone with one of them."""
    known = [weight for weight, offer in zip(found, offers, strict=True) if weight and offer.length is not None]
    return middle(known) if len(known) >= CROWD else math.inf


def _most(state: State, offer: Offer) -> float:
    """Times the median weight that a contribution may weigh."""
    factor = state.spec.limits.speed_factor
    if offer.length is None or factor is None:
        return math.inf
    member = state.members[offer.message.incarnation]
    if offer.agreement is not None and offer.agreement <= 0 and datasets.must_agree(state, member):
        return 1.0
    return min(factor, EARNED * max(1.0, member.weight))
