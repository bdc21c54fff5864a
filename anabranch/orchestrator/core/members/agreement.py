"""Who works against the others: workers whose contributions have nothing in common with them are set aside.

Of every contribution it is known how far it goes the way of what was merged lately (`merge/agreement.py`). One such
cosine says little, and workers with other data now and then pull another way. So it takes `KNOWN` contributions at
least. Whose running mean is below zero then, or who had nothing in common with the others so many times in a row,
neither for nor against, is *set aside*: its work is fetched and compared as before, but weighs nothing, and no
quorum is made up with it. After a pause it is let in again if its work agrees by then, or if there was too little to
compare; otherwise the pause doubles. Operators may let it in at once (`anabranch admit`).

Nobody is set aside where the workers do not agree among themselves, and never as many as half of them, or so many
that no quorum is left.

Honest workers with different data disagree persistently. Quarantine, its median and its majority therefore cover only
the workers that `limits.quarantine` selects (`datasets.must_agree`). The others are measured and reported.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

from anabranch.orchestrator.core.events import Offer
from anabranch.orchestrator.core.instructions import Instruction, Note
from anabranch.orchestrator.core.members.datasets import must_agree
from anabranch.orchestrator.core.rounds.credit import CROWD, middle
from anabranch.orchestrator.core.state import Member, Round, Standing, State

KNOWN = 16  # contributions that have to be compared before anything follows from them
NEWEST = 0.05  # share of the newest cosine in a running mean
CLEAR = 0.02  # cosine of the median worker from which on the others say anything
LITTLE = 0.2  # of that: a smaller one, above zero or below, is nothing in common
PAUSE = 8  # cycles of versions that a worker is set aside for, the first time
LONGEST = 8  # doublings of it


def merged(state: State, round_: Round) -> Iterator[Instruction]:
    """Learn from the contributions to a merge, and look who does not agree."""
    compared = [(offer, offer.agreement) for offer, _ in round_.parts]
    if all(cosine is None for _, cosine in compared):
        return
    of_all, of_judged = _usual(_workers(state)), _usual(_judged(state))
    for offer, cosine in compared:
        if cosine is not None and (member := state.members.get(offer.message.incarnation)) is not None:
            usual = of_judged if must_agree(state, member) else of_all
            _learn(member.standing, cosine, usual * _clearness(state, offer))
            state.changed.add(member.incarnation)
    yield from _look(state)


def tolerated(state: State) -> list[Member]:
    """The workers that disagree but are exempt from quarantine; none if no worker agrees with the merges."""
    known = [member for member in _workers(state) if member.standing.measured >= KNOWN]
    if not any(member.standing.agreement >= CLEAR for member in known):
        return []
    return [member for member in known if _complaint(member.standing) and not must_agree(state, member)]


def _usual(workers: Sequence[Member]) -> float:
    """The median of their running means; 0.0 if too few are known."""
    known = [member.standing.agreement for member in workers if member.standing.measured >= KNOWN]
    return middle(known) if len(known) >= CROWD else 0.0


def _clearness(state: State, offer: Offer) -> float:
    """Which part of the usual cosine is to be expected of a contribution: chance hides more of what few tokens say,
    by the root of their number. A slow machine makes one step where others make many."""
    if not state.usual_batch or not state.usual_step_s:
        return 1.0
    usual_tokens = state.usual_batch * state.averages.life_s(state.pacing) / state.usual_step_s
    return min(1.0, math.sqrt(offer.tokens / usual_tokens)) if usual_tokens else 1.0


def _learn(standing: Standing, cosine: float, usual: float) -> None:
    standing.measured += 1
    share = max(NEWEST, 1 / standing.measured)  # the first ones count alike
    standing.agreement += share * (cosine - standing.agreement)
    standing.idle = standing.idle + 1 if abs(cosine) < LITTLE * usual else 0


def _complaint(standing: Standing) -> str | None:
    """What is odd about a worker's contributions; None if nothing is."""
    if standing.agreement < 0:
        return "goes against the others'"
    return "has nothing in common with the others'" if standing.idle >= KNOWN else None


def _look(state: State) -> Iterator[Instruction]:
    """Set aside whom the others' work speaks against, and look again at those whose pause is over."""
    workers = _judged(state)
    usual = _usual(workers)
    for member in workers:
        standing, complaint = member.standing, _complaint(member.standing)
        if standing.aside and state.merges >= standing.until:
            if complaint is None or standing.measured < KNOWN:
                why = "it agrees with the others' again" if complaint is None else "its pause is over"
                yield let_in(state, member, why)
            else:
                _pause(state, standing)
        elif standing.aside or complaint is None or standing.measured < KNOWN or usual < CLEAR:
            continue
        elif _suffice(state, workers, 1):
            _pause(state, standing)
            standing.aside, standing.shared = True, member.shares_data
            yield Note(
                f"{member.name} is set aside: its work {complaint} (cosine {standing.agreement:.3f}, usual is "
                f"{usual:.3f}); anabranch admit {member.name} lets it in at once",
                "set aside",
                _about(member),
            )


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
        yield let_in(state, aside.pop(0), "too few others are left to judge it")


def let_in(state: State, member: Member, reason: str, times: int | None = None) -> Note:
    """Merge its work again, with little weight at first. `times`: that it was set aside, if they are forgotten."""
    member.standing = Standing(times=member.standing.times if times is None else times)
    member.weight = 1.0
    state.changed.add(member.incarnation)
    return Note(f"{member.name}'s work is merged again: {reason}", "let in", _about(member))


def _pause(state: State, standing: Standing) -> None:
    """Begin a pause, twice as long as the one before. What was measured until now does not count after it."""
    cycles = PAUSE << min(standing.times, LONGEST)
    standing.until, standing.measured = state.merges + cycles * len(state.fragments), 0
    standing.times += 1


def _workers(state: State) -> list[Member]:
    return [member for member in state.members.values() if member.live and member.is_worker]


def _judged(state: State) -> list[Member]:
    return [member for member in _workers(state) if must_agree(state, member)]


def _suffice(state: State, workers: Sequence[Member], more: int = 0) -> bool:
    """Whether a majority of the judged `workers`, and a quorum of all, remain if `more` are quarantined."""
    quorum, aside = state.spec.rounds.quorum, more + sum(member.standing.aside for member in workers)
    live = len(_workers(state))
    needed = 1 if quorum == "all" else min(quorum, live)
    return 2 * aside < len(workers) and live - aside >= needed


def _about(member: Member) -> dict[str, object]:
    return {"incarnation": member.incarnation, "name": member.name, "agreement": round(member.standing.agreement, 4)}
