"""Quarantine of workers whose updates disagree with the others'.

Each contribution has a cosine with recent merges (`merge/agreement.py`). One cosine is noisy, so a decision needs
`MIN_COMPARISONS` of them. A worker is quarantined if its running mean is negative, or if `MIN_COMPARISONS` updates in
a row were uncorrelated. Its updates are still compared, but have zero weight and do not count toward a quorum. When
the quarantine expires, the worker is released if it agrees or too few updates were compared; otherwise the duration
doubles. `anabranch admit` releases it immediately. A quarantine requires that the other workers agree with each
other, and that a majority and a quorum remain.

Honest workers with different data disagree persistently. Quarantine, its median and its majority therefore cover only
the workers that `limits.quarantine` selects (`datasets.must_agree`). The others are measured and reported.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

from anabranch.orchestrator.core.events import Offer
from anabranch.orchestrator.core.instructions import Instruction, Note
from anabranch.orchestrator.core.members.datasets import must_agree
from anabranch.orchestrator.core.rounds.credit import MIN_WORKERS_FOR_MEDIAN, lower_median
from anabranch.orchestrator.core.state import Member, Round, Standing, State

MIN_COMPARISONS = 16  # contributions to compare before any decision
COSINE_SMOOTHING = 0.05  # share of the newest cosine in a running mean
MEANINGFUL_COSINE = 0.02  # minimum median cosine at which disagreement is meaningful
CHANCE_GAP = 0.1  # by which an honest worker of a job may trail the median. One of four trailed it by 0.043.
UNCORRELATED_SHARE = 0.2  # fraction of the median cosine below which an update is uncorrelated
MINOR_WEIGHT_SHARE = 0.4  # of the largest merge weight
QUARANTINE_PERIODS = 8  # duration of a first quarantine, in sync periods
MAX_QUARANTINE_DOUBLINGS = 8  # maximum doublings of that duration


def merged(state: State, round_: Round) -> Iterator[Instruction]:
    """Update the agreement statistics after a merge, and review quarantines."""
    compared = [(offer, offer.agreement) for offer, _ in round_.parts]
    if all(cosine is None for _, cosine in compared) or (round_.base + round_.fragment) % _stride(state):
        return
    of_all = _usual(_workers(state))
    of_judged = _usual(_judged(state))
    for offer, cosine in compared:
        if cosine is not None and (member := state.members.get(offer.message.incarnation)) is not None:
            usual = of_judged if must_agree(state, member) else of_all
            _learn(member.standing, cosine, usual * _clearness(state, offer))
            state.changed.add(member.incarnation)
    yield from _look(state)


def _stride(state: State) -> int:
    """Return how many merges count as one. At H = 1, a decision would otherwise rest on only two batches."""
    return state.spec.rounds.inner_steps // state.inner_steps


def tolerated(state: State) -> list[Member]:
    """The workers that disagree but are exempt from quarantine; none if no worker agrees with the merges."""
    known = [member for member in _workers(state) if member.standing.measured >= MIN_COMPARISONS]
    if not any(member.standing.agreement >= MEANINGFUL_COSINE for member in known):
        return []
    return [member for member in known if _complaint(member.standing) and not must_agree(state, member)]


def _usual(workers: Sequence[Member]) -> float:
    """The median of their running means; 0.0 if too few are known."""
    known = [member.standing.agreement for member in workers if member.standing.measured >= MIN_COMPARISONS]
    if len(known) >= MIN_WORKERS_FOR_MEDIAN:
        return lower_median(known)
    return 0.0


def _clearness(state: State, offer: Offer) -> float:
    """Return the expected fraction of the median cosine. A straggler's update is noisier, by √tokens."""
    if not state.usual_batch or not state.usual_step_s:
        return 1.0
    usual_tokens = state.usual_batch * state.averages.sync_period_s(state.pacing) / state.usual_step_s
    if not usual_tokens:
        return 1.0
    return min(1.0, math.sqrt(offer.tokens / usual_tokens))


def _learn(standing: Standing, cosine: float, usual: float) -> None:
    standing.measured += 1
    share = max(COSINE_SMOOTHING, 1 / standing.measured)  # the first ones count alike
    standing.agreement += share * (cosine - standing.agreement)
    standing.idle = standing.idle + 1 if abs(cosine) < UNCORRELATED_SHARE * usual else 0


def _complaint(standing: Standing) -> str | None:
    """Describe how a worker's updates disagree, if they do."""
    if standing.agreement < 0:
        return "oppose the others'"
    if standing.idle >= MIN_COMPARISONS:
        return "are uncorrelated with the others'"
    return None


def _look(state: State) -> Iterator[Instruction]:
    """Quarantine disagreeing workers, and reconsider expired quarantines."""
    workers = _judged(state)
    usual = _usual(workers)
    for member in workers:
        standing = member.standing
        complaint = _complaint(member.standing)
        if standing.aside and state.merges >= standing.until:
            if complaint is None or standing.measured < MIN_COMPARISONS:
                if complaint is None:
                    why = "its updates agree with the others' again"
                else:
                    why = "its quarantine has expired"
                yield let_in(state, member, why)
            else:
                _pause(state, standing)
        elif standing.aside or complaint is None or not _is_significant(state, standing, usual):
            continue
        elif _suffice(state, workers, 1) and not _has_minor_part(member, workers):
            _pause(state, standing)
            standing.aside = True
            standing.shared = member.shares_data
            yield Note(
                f"{member.name} is quarantined: its updates {complaint} (cosine {standing.agreement:.3f}, median "
                f"{usual:.3f}); anabranch admit {member.name} releases it immediately",
                "set aside",
                _about(member),
            )


def _is_significant(state: State, standing: Standing, usual: float) -> bool:
    if standing.measured < MIN_COMPARISONS or usual < MEANINGFUL_COSINE:
        return False
    if state.job is None or not state.job.recipe.is_of_a_script:
        return True
    # A script trains until it converges. Every worker's cosine then wanders around zero for many merges.
    return standing.idle >= MIN_COMPARISONS or usual - standing.agreement >= CHANCE_GAP


def _has_minor_part(member: Member, workers: Sequence[Member]) -> bool:
    """Whether the worker has a small part of a divided batch. Its honest updates are then mostly noise, and often
    oppose the last merges, which it hardly influences."""
    return member.capacity is not None and member.weight < MINOR_WEIGHT_SHARE * max(other.weight for other in workers)


def review(state: State) -> Iterator[Instruction]:
    """Release workers that `limits.quarantine` does not cover, and those that too few others are left to outvote."""
    for member in _workers(state):
        if member.standing.aside and not must_agree(state, member):
            reason = f'limits.quarantine = "{state.spec.limits.quarantine}" does not cover it'
            state.doubted.pop(member.name, None)
            yield let_in(state, member, reason, times=0)
    workers = _judged(state)
    aside = sorted((m for m in workers if m.standing.aside), key=lambda m: (-m.standing.agreement, m.incarnation))
    while aside and not _suffice(state, workers):
        yield let_in(state, aside.pop(0), "too few other workers remain to outvote it")


def let_in(state: State, member: Member, reason: str, times: int | None = None) -> Note:
    """Release a worker and reset its earned weight. `times` overrides its quarantine count."""
    member.standing = Standing(times=member.standing.times if times is None else times)
    member.weight = 1.0
    state.changed.add(member.incarnation)
    return Note(f"{member.name} is released from quarantine: {reason}", "let in", _about(member))


def _pause(state: State, standing: Standing) -> None:
    """Start a quarantine twice as long as the previous one, and restart the measurement."""
    cycles = (QUARANTINE_PERIODS * _stride(state)) << min(standing.times, MAX_QUARANTINE_DOUBLINGS)
    standing.until = state.merges + cycles * len(state.fragments)
    standing.measured = 0
    standing.times += 1


def _workers(state: State) -> list[Member]:
    return [member for member in state.members.values() if member.live and member.is_worker]


def _judged(state: State) -> list[Member]:
    return [member for member in _workers(state) if must_agree(state, member)]


def _suffice(state: State, workers: Sequence[Member], more: int = 0) -> bool:
    """Whether a majority of the judged `workers`, and a quorum of all, remain if `more` are quarantined."""
    quorum = state.spec.rounds.quorum
    aside = more + sum(member.standing.aside for member in workers)
    live = len(_workers(state))
    needed = 1 if quorum == "all" else min(quorum, live)
    return 2 * aside < len(workers) and live - aside >= needed


def _about(member: Member) -> dict[str, object]:
    return {"incarnation": member.incarnation, "name": member.name, "agreement": round(member.standing.agreement, 4)}
