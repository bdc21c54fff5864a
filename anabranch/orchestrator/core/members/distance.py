"""Workers whose network takes longer for a fragment than one round follows the other.

Their answers would come too late, and others would wait for them in vain. So such a worker is *distant*: nobody calls
it or waits for it, and its steps make no round due. It sends parcels of its work by itself, one after the other, and
each is merged into the version that stands when it is here. Every call lists who is distant.

Enough workers for a quorum are always called: where all are on slow networks, rounds take as long as these need.
"""

from __future__ import annotations

from collections.abc import Iterator

from anabranch._util.values import brief
from anabranch.orchestrator.core.instructions import Instruction, Note
from anabranch.orchestrator.core.members.leaving import who
from anabranch.orchestrator.core.rounds import closing, eligibility
from anabranch.orchestrator.core.state import Member, State
from anabranch.spec import RoundsSpec

LATE = 0.5  # of the time between two rounds: a fragment that takes longer has others wait for it
UNLIKE = 3.0  # times what the others need; and a distant worker is called again from this part of the limit on
LEAST_S = 0.02  # shorter than that is no network, but a busy machine


def limit_s(state: State, now: float, rounds: RoundsSpec | None = None) -> float | None:
    """How long a fragment may take on the network of a worker that is called; None if that is no matter. `rounds`:
    others than the run has now."""
    interval_s, quorum = state.averages.interval_s(rounds or state.pacing), state.spec.rounds.quorum
    if not interval_s or quorum == "all":
        return None
    needed = sorted(m.transfer_s for m in eligibility.candidates(state, now) if m.transfer_s)
    if not needed:
        return None
    return max(LATE * interval_s, UNLIKE * needed[min(quorum, len(needed)) - 1], LEAST_S)


def look(state: State, now: float) -> Iterator[Instruction]:
    """Look who is distant now: whenever a round is due, and now and then where none is."""
    limit = limit_s(state, now)
    workers = [member for member in state.members.values() if member.is_worker and member.live]
    turned = [member for member in workers if _is_distant(member, limit) != member.distant]
    for member in turned:
        yield _change(state, member, distant=not member.distant)
    if turned:
        yield from closing.review_all(state, now)


def _is_distant(member: Member, limit: float | None) -> bool:
    if limit is None or member.serving is not None:  # of a machine that serves, `deferral.py` says when it sends
        return False
    return member.transfer_s * (UNLIKE if member.distant else 1.0) > limit


def explain(member: Member) -> str | None:
    """Why a distant worker is not called; None of any other."""
    if not member.distant:
        return None
    return f"sends by itself: its network takes {brief(member.transfer_s)} s for a fragment"


def _change(state: State, member: Member, *, distant: bool) -> Note:
    member.distant = distant
    state.changed.add(member.incarnation)
    if not distant:
        return Note(f"{member.name} is called again: its network keeps up with the rounds", "near", who(member))
    for round_ in state.rounds.values():
        round_.called.discard(member.incarnation)
    return Note(
        f"{member.name} sends by itself: its network takes {brief(member.transfer_s)} s for a fragment, and a round "
        f"is due every {brief(state.averages.interval_s(state.pacing))} s",
        "distant",
        who(member),
    )
