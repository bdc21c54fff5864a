"""Goodput, defined once: useful, merged work as a share of the time that machines were there for it.

Page, command line, reports, the simulator and chaos runs all show this figure.

For one member the same is said of its last cycles: which share of its tokens was merged. Every heartbeat may close a
*span*: of one cycle of rounds at least, and of enough time for some of the member's tokens to get their outcome. The
figures are those of the last `SPANS` of these, so a worker whose steps outlast many cycles is judged by its last
steps, and a fast one by its last cycles. Nothing is known before the first span is over: after joining, and when a
new leader begins.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal, NamedTuple

from anabranch.orchestrator.core.ledger import weighted
from anabranch.orchestrator.core.state import Departed, Earlier, Member, State, keep

UNDERWAY = 2  # cycles of H steps: one until a fragment is called for, one until that is merged


class _Share(NamedTuple):
    """Of one incarnation, in seconds."""

    useful: float
    allotted: float


def goodput(state: State) -> float | None:
    """Seconds in training steps whose tokens were merged, divided by all seconds that workers were there; None as
    long as there is nothing to judge.

    Against it count waiting, steps whose tokens were rejected, discarded, lost, or wait for an outcome longer than
    usual, and the time that a machine was away without a farewell, once it is back; and steps whose work is so long
    on a slow network that it hardly helps, though it is merged. Not counted is the rest of a duty cycle.
    """
    shares = list(_shares(state))
    allotted = sum(share.allotted for share in shares)
    return min(1.0, sum(share.useful for share in shares) / allotted) if allotted > 0 else None


def _shares(state: State) -> Iterator[_Share]:
    for member in state.members.values():
        if member.is_worker and (said := member.report) is not None and (judged := _judged(member, state)) > 0:
            merged = weighted(member.account.applied, state.sizes) / judged
            merged = min(1.0, merged) if member.helped else 0.0
            yield _Share(said.train_s * merged, member.away_s + said.life_s - said.rest_s)
    gone: list[Departed | Earlier] = [final for final in state.departed if final.role == "worker"]
    for books in (*gone, *state.earlier.values()):
        yield _Share(books.useful_s, books.allotted_s)


def waiting(member: Member, state: State) -> float:
    """Its tokens that have no outcome yet."""
    decided = weighted([member.account.settled(f) + known[1] for f, known in enumerate(member.known)], state.sizes)
    return max(0.0, member.processed - decided)


def _judged(member: Member, state: State) -> float:
    """Tokens that should have an outcome by now: all but those of the last `UNDERWAY` cycles that still wait for
    theirs."""
    usual = UNDERWAY * state.pacing.inner_steps * member.processed / max(1, member.steps)
    return member.processed - min(waiting(member, state), usual)


SPANS = 8
LOW = 0.5  # less than that merged is said (`diagnosis.py`), and not green

Part = Literal["merged", "rejected", "discarded"]
PARTS: tuple[Part, ...] = ("merged", "rejected", "discarded")


def look(member: Member, state: State) -> None:
    """Close a span, if it was long enough, after a heartbeat that fits the run's fragments."""
    lately, merges = member.lately, state.merges
    if lately.ends and merges - lately.merges < len(state.fragments):
        return
    account, sizes = member.account, state.sizes
    figures = [weighted(tokens, sizes) for tokens in (account.applied, account.rejected, member.discarded)]
    lately.merges = merges
    if lately.ends and sum(figures) < sum(lately.ends[-1]):  # a timeline took back what had been booked
        lately.ends.clear()
    ended = not lately.ends or sum(figures) > sum(lately.ends[-1])
    lately.idle = 0 if ended else lately.idle + 1
    if ended:
        keep(lately.ends, figures, SPANS + 1)


def shares(member: Member) -> dict[Part, float] | None:
    """What became of the tokens that had their outcome lately; the parts add up to 1. None: not known yet."""
    ends = member.lately.ends
    if len(ends) < 2:
        return None
    gained = [max(0.0, new - old) for new, old in zip(ends[-1], ends[0], strict=True)]
    return {part: tokens / sum(gained) for part, tokens in zip(PARTS, gained, strict=True)}
