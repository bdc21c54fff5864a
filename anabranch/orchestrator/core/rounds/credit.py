"""Robust aggregation: caps on reported tokens, merge weights and update norms.

Workers' reports cannot be verified. Steps are therefore capped by elapsed time, and throughput at
`limits.speed_factor` times the median. The excess counts neither in merges nor in the run's token total, which drives
learning rates and H. Updates with an outlying norm are refused. The checks need `MIN_WORKERS_FOR_MEDIAN` workers.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence

from anabranch._util.values import brief
from anabranch.merge.average import token_weight
from anabranch.orchestrator.core.events import Offer
from anabranch.orchestrator.core.instructions import Instruction, Note
from anabranch.orchestrator.core.members import datasets
from anabranch.orchestrator.core.rounds import job_share
from anabranch.orchestrator.core.rounds.grace import average
from anabranch.orchestrator.core.state import FragmentState, Member, State

MIN_WORKERS_FOR_MEDIAN = 3  # Fewer workers have no meaningful median.
WARM_UP_STEPS = 50  # steps before which learning-rate warm-up may still grow a worker's Δ a hundredfold
MAX_NORM_RATIO = 10.0  # multiple of the median norm
MAX_WEIGHT_GROWTH = 2.0  # Weight grows gradually: at most this multiple of the worker's past weight or the median.


def lower_median(figures: Sequence[float]) -> float:
    return sorted(figures)[(len(figures) - 1) // 2]


# --- update norms -------------------------------------------------------------------------------------------


def excessive_norm(state: State, member: Member, offer: Offer, now: float) -> str | None:
    """Return a reason to refuse the update if both its norm and its norm per step (fast workers make more steps) are
    outliers. The medians include refused updates, so they follow a change in most workers. With too few warmed-up
    workers nothing is refused, but the merge still uses its own median norm."""
    fragment = state.fragments[offer.message.fragment]
    stride = offer.length / _possible_steps(state, member, offer, now)
    # On a slow link, an update from a warm-up's first steps arrives when its worker is far beyond them.
    is_early = member.counted.get(fragment.index, 0) + offer.message.steps < WARM_UP_STEPS
    if not (is_early and _has_common_schedule(state)):
        fragment.lengths[member.incarnation] = offer.length, stride
    if offer.length <= MAX_NORM_RATIO * fragment.length or stride <= MAX_NORM_RATIO * fragment.stride:
        return None
    found = _median_norms(state, fragment)
    if found is None or offer.length <= _familiar_norm(state, fragment):
        return None
    median_norm, median_stride = found
    usual = max(median_norm, fragment.length)
    usual_stride = max(median_stride, fragment.stride)
    if offer.length <= MAX_NORM_RATIO * usual or stride <= MAX_NORM_RATIO * usual_stride:
        return None
    return f"update norm is {brief(offer.length / usual)} times the median for fragment {fragment.index}"


def _familiar_norm(state: State, fragment: FragmentState) -> float:
    """Return the largest norm that a plain job has merged, or 0 in any other run.

    Once a model has learned most examples, only the updates with the difficult ones are still that long.
    """
    job = state.job
    if job is None or not job.recipe.plain or job.stability is None or fragment.index not in job.stability.norms:
        return 0.0
    return job.stability.norms[fragment.index].total


def _has_common_schedule(state: State) -> bool:
    return state.job is not None and state.job.recipe.is_of_a_script


def _median_norms(state: State, fragment: FragmentState) -> tuple[float, float] | None:
    """Return the median norm and norm per step, if known. Zero updates (frozen or unused weights) are ignored."""
    members = state.members
    moved = {i: both for i, both in fragment.lengths.items() if both[0] > 0 and i in members}
    if _has_common_schedule(state):  # A spare's last update is from another learning rate, and is never replaced.
        moved = {i: both for i, both in moved.items() if not state.is_spare(members[i])}
    settled = [both for i, both in moved.items() if members[i].steps >= WARM_UP_STEPS]
    if len(settled) < MIN_WORKERS_FOR_MEDIAN:
        return None
    lengths, strides = zip(*settled, strict=True)
    return lower_median(lengths), lower_median(strides)


def _possible_steps(state: State, member: Member, offer: Offer, now: float) -> int:
    """Cap a contribution's steps at those that the worker made since its last merged one."""
    unreported = 1 + int(max(0.0, now - member.seen_at) / shortest_step_s(state))  # since its last heartbeat
    made = member.steps + unreported - member.counted.get(offer.message.fragment, 0)
    return min(offer.message.steps, max(1, made))


# --- tokens and weights -------------------------------------------------------------------------------------


def update_medians(state: State) -> None:
    """Update the median batch size and step time, once per merge because it scans all members. Workers without an
    observed step time are excluded, because their first step may include compilation."""
    workers = [m for m in state.members.values() if m.live and m.is_worker and m.observed_s and m.processed]
    if len(workers) >= MIN_WORKERS_FOR_MEDIAN:
        state.usual_batch = lower_median([member.processed / member.steps for member in workers])
        state.usual_step_s = lower_median([member.step_s for member in workers])
    else:
        state.usual_batch = 0.0
        state.usual_step_s = 0.0


def speed(member: Member) -> float:
    if member.step_s > 0:
        return member.processed / max(1, member.steps) / member.step_s
    return 0.0


def speed_cap(state: State) -> float:
    """Return the throughput cap in tokens per second."""
    factor = state.spec.limits.speed_factor
    if factor is None or not state.usual_batch or not state.usual_step_s:
        return math.inf
    return factor * state.usual_batch / state.usual_step_s


def shortest_step_s(state: State) -> float:
    """Return the shortest credible step time."""
    factor = state.spec.limits.speed_factor
    least_s = state.spec.workers.min_step_s
    if factor is None:
        return least_s
    return max(least_s, state.usual_step_s / factor)


def capped_tokens(state: State, member: Member, offer: Offer, now: float) -> int | None:
    """Return the capped token count, or None if the cap does not apply."""
    message = offer.message
    factor = state.spec.limits.speed_factor
    if factor is None:
        return None
    if not state.usual_batch:  # nothing was merged yet
        update_medians(state)
    if not state.usual_batch:
        return None
    steps = _possible_steps(state, member, offer, now)
    if member.step_s and state.usual_step_s:
        slower = member.step_s / state.usual_step_s
    else:
        slower = 1.0
    counted = max(1, int(min(steps * slower * factor * state.usual_batch, message.tokens)))
    if counted < message.tokens:
        return counted
    return None


def note_capping(state: State, member: Member, offer: Offer) -> Iterator[Instruction]:
    """Log an event when a worker's token counts start being capped."""
    message = offer.message
    before = member.overclaims
    member.overclaims = ""
    if offer.counted is None:
        return
    member.overclaims = (
        f"{member.name} reports {message.tokens:,} tokens for {message.steps:,} steps, capped at {offer.counted:,}"
    )
    if not before:
        state.count("claims cut")
        details = {"incarnation": member.incarnation, "name": member.name, "fragment": message.fragment}
        yield Note(member.overclaims, "claim cut", {**details, "tokens": message.tokens, "counted": offer.counted})


def averages(state: State) -> bool:
    """Whether the workers expect the plain mean of their updates."""
    return state.job is not None and state.job.recipe.averaged


def is_plain(state: State) -> bool:
    """Whether the run has a job whose merges must not change what the script's optimizer has done."""
    return state.job is not None and state.job.recipe.plain


def weights(state: State, offers: Sequence[Offer]) -> list[float]:
    """The weights by `merge.weighting`; zero for a quarantined worker. A pushed update may hold the tokens of many
    versions, so its token weight is capped at that of the heaviest answer."""
    if state.spec.merge.weighting == "dataset":
        sizes = datasets.weights(state)
    else:
        sizes = {}
    shares = job_share.of_senders(state, offers)
    found = [_weight(state, offer, sizes, shares) for offer in offers]
    usual = _usual_weight(found)
    found = [min(w, _weight_cap(state, offer) * usual) for w, offer in zip(found, offers, strict=True)]
    if not state.spec.merge.by_tokens:
        return found
    answers = [w for w, offer in zip(found, offers, strict=True) if w and not offer.message.push_number]
    most = max(answers, default=math.inf)
    return [min(w, most) if offer.message.push_number else w for w, offer in zip(found, offers, strict=True)]


def merged(state: State, fragment: FragmentState, parts: Sequence[tuple[Offer, float]]) -> None:
    fragment.lengths = {i: length for i, length in fragment.lengths.items() if i in state.members}
    usual_norm = _median_norms(state, fragment)
    if usual_norm is not None:
        fragment.length, fragment.stride = usual_norm
    update_medians(state)
    usual = _usual_weight([weight for _, weight in parts])
    for offer, weight in parts:
        member = state.members.get(offer.message.incarnation)
        if member is not None and weight and usual < math.inf:
            member.weight = average(member.weight, weight / usual)


def _weight(state: State, offer: Offer, sizes: Mapping[int, float], shares: Mapping[int, float]) -> float:
    incarnation = offer.message.incarnation
    if state.members[incarnation].standing.aside:
        return 0.0
    match state.spec.merge.weighting:
        case "auto" | "tokens":
            if shares:
                return shares[incarnation]
            if averages(state):
                return job_share.weight(state, offer)
            return token_weight(offer.tokens, offer.message.steps)
        case "dataset":
            return sizes[incarnation]
        case "equal":
            return 1.0


def _usual_weight(found: Sequence[float]) -> float:
    """Return the median weight, or infinity for too few updates, as when a fast worker merges with one straggler."""
    known = [weight for weight in found if weight]
    if len(known) >= MIN_WORKERS_FOR_MEDIAN:
        return lower_median(known)
    return math.inf


def _weight_cap(state: State, offer: Offer) -> float:
    """Return the weight cap as a multiple of the median weight."""
    factor = state.spec.limits.speed_factor
    if factor is None:
        return math.inf
    if averages(state) and is_plain(state):  # An update with a rare example opposes the others, and must still count.
        return factor
    member = state.members[offer.message.incarnation]
    if offer.agreement is not None and offer.agreement <= 0 and datasets.must_agree(state, member):
        return 1.0
    return min(factor, MAX_WEIGHT_GROWTH * max(1.0, member.weight))
