"""Goodput, the share of workers' time spent on merged work. All displays and simulations use this definition.

A member's recent merged share covers its last `SPANS` *spans*. A span lasts at least one sync period and until some
of the member's tokens have an outcome, so it suits both stragglers and fast workers. After a join or a change of
leader, the share is unknown until the first span ends.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal, NamedTuple

from anabranch.orchestrator.core.ledger import weighted
from anabranch.orchestrator.core.state import Departed, Earlier, Member, State, keep

UNDERWAY = 2  # cycles of H steps: one until a fragment is called for, one until that is merged


class _UsefulTimeShare(NamedTuple):
    useful: float
    allotted: float


def goodput(state: State) -> float | None:
    """Return the time in merged training steps divided by total worker time, or None without data.

    Waiting lowers goodput, as do steps whose tokens were rejected, discarded, lost, overdue or too stale to help, and
    the downtime of a failed machine once it returns. Duty-cycle rests are excluded.
    """
    shares = list(_shares(state))
    allotted = sum(share.allotted for share in shares)
    if allotted > 0:
        return min(1.0, sum(share.useful for share in shares) / allotted)
    return None


def _shares(state: State) -> Iterator[_UsefulTimeShare]:
    for member in state.members.values():
        if member.is_worker and (report := member.report) is not None and (judged := _judged(member, state)) > 0:
            merged = weighted(member.account.applied, state.sizes) / judged
            merged = min(1.0, merged) if member.helped else 0.0
            yield _UsefulTimeShare(report.train_s * merged, member.away_s + report.life_s - report.rest_s)
    gone: list[Departed | Earlier] = [final for final in state.departed if final.role == "worker"]
    for ledger in (*gone, *state.earlier.values()):
        yield _UsefulTimeShare(ledger.useful_s, ledger.allotted_s)


def waiting(member: Member, state: State) -> float:
    decided = weighted([member.account.settled(f) + known[1] for f, known in enumerate(member.known)], state.sizes)
    return max(0.0, member.processed - decided)


def _judged(member: Member, state: State) -> float:
    """Return the tokens that should have an outcome: all except pending ones of the last `UNDERWAY` periods."""
    usual = UNDERWAY * state.pacing.inner_steps * member.processed / max(1, member.steps)
    return member.processed - min(waiting(member, state), usual)


SPANS = 8
LOW = 0.5  # merged share below which a finding is reported (`diagnosis.py`)

Part = Literal["merged", "rejected", "discarded"]
PARTS: tuple[Part, ...] = ("merged", "rejected", "discarded")


def look(member: Member, state: State) -> None:
    """Close a span, if it was long enough, after a heartbeat that fits the run's fragments."""
    lately = member.lately
    merges = state.merges
    if lately.ends and merges - lately.merges < len(state.fragments):
        return
    account = member.account
    sizes = state.sizes
    figures = [weighted(tokens, sizes) for tokens in (account.applied, account.rejected, member.discarded)]
    lately.merges = merges
    if lately.ends and sum(figures) < sum(lately.ends[-1]):  # A new timeline rolled the ledger back.
        lately.ends.clear()
    ended = not lately.ends or sum(figures) > sum(lately.ends[-1])
    lately.idle = 0 if ended else lately.idle + 1
    if ended:
        keep(lately.ends, figures, SPANS + 1)


def shares(member: Member) -> dict[Part, float] | None:
    """Return the share of each outcome among recent tokens, or None if unknown."""
    ends = member.lately.ends
    if len(ends) < 2:
        return None
    gained = [max(0.0, new - old) for new, old in zip(ends[-1], ends[0], strict=True)]
    return {part: tokens / sum(gained) for part, tokens in zip(PARTS, gained, strict=True)}
