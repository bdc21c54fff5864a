"""Push mode, for workers whose link is too slow to answer a call in time (stored as `distant`).

Such a straggler is not called or awaited, and does not pace rounds. It pushes updates asynchronously, and each is
merged into the version current on arrival. Every call lists the workers in push mode. Enough workers for a quorum are
always called, so if all links are slow, the rounds slow down. A script's job calls at least half of its workers.
It calls all that train if its plan may choose spares instead.
"""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median_high

from anabranch._util.values import brief
from anabranch.orchestrator.core.instructions import Instruction, Note
from anabranch.orchestrator.core.job import links
from anabranch.orchestrator.core.members.leaving import who
from anabranch.orchestrator.core.rounds import closing, eligibility, link_waits
from anabranch.orchestrator.core.state import Member, State
from anabranch.spec import RoundsSpec

LATE_INTERVAL_SHARE = 0.5  # fraction of the round interval above which a transfer delays the others
SLOW_LINK_FACTOR = 3.0  # multiple of the quorum's transfer time; also the hysteresis for leaving push mode
MIN_TRANSFER_S = 0.02  # Shorter transfer times reflect CPU load, not the link.


def limit_s(state: State, now: float, rounds: RoundsSpec | None = None, step_s: float = 0.0) -> float | None:
    """Return the transfer time above which workers use push mode, if any. `rounds` overrides the settings, and
    `step_s` is the step time of an additional worker that would pace the rounds if it is faster."""
    interval_s = state.averages.interval_s(rounds or state.pacing)
    quorum = state.spec.rounds.quorum
    if not interval_s or quorum == "all":
        return None
    if step_s:
        interval_s = min(interval_s, (rounds or state.pacing).interval_steps * step_s)
    if link_waits.applies(state):
        return max(LATE_INTERVAL_SHARE * interval_s, _limit_of_a_job_s(state))
    workers = eligibility.candidates(state, now)
    # A serving machine makes no rounds due, so it cannot replace a slower worker.
    workers = [m for m in workers if m.serving is None or m.serving.stage == "free"] or workers
    needed = sorted(m.transfer_s for m in workers if m.transfer_s)
    if not needed:
        return None
    return max(
        LATE_INTERVAL_SHARE * interval_s, SLOW_LINK_FACTOR * needed[min(quorum, len(needed)) - 1], MIN_TRANSFER_S
    )


def _limit_of_a_job_s(state: State) -> float:
    """The fastest link says nothing about the others, because one worker usually shares the host's machine."""
    measured = [m.transfer_s for m in state.members.values() if m.live and m.capacity is not None and m.transfer_s]
    return max(SLOW_LINK_FACTOR * median_high(measured or [0.0]), links.SLOW_LINK_S / len(state.fragments))


def look(state: State, now: float) -> Iterator[Instruction]:
    """Update which workers are in push mode. This runs when a round is due and on every sweep."""
    limit = limit_s(state, now)
    workers = [member for member in state.members.values() if member.is_worker and member.live]
    turned = [member for member in workers if _is_distant(member, limit) != member.distant]
    # Calling a fast worker again shortens the rounds, which must not send it straight back to push mode.
    turned = [m for m in turned if not m.distant or not _is_distant(m, limit_s(state, now, step_s=m.step_s))]
    if state.job is not None and link_waits.applies(state) and state.allows_spares:
        training = state.job.batches
        turned = [m for m in turned if m.incarnation not in training]
        turned += [m for m in workers if m.incarnation in training and m.distant]
    for member in turned:
        yield _change(state, member, distant=not member.distant)
    if turned:
        yield from closing.review_all(state, now)


def _is_distant(member: Member, limit: float | None) -> bool:
    if limit is None or member.serving is not None:  # `deferral.py` schedules serving machines.
        return False
    return member.transfer_s * (SLOW_LINK_FACTOR if member.distant else 1.0) > limit


def explain(member: Member) -> str | None:
    if not member.distant:
        return None
    return f"has a slow link, so nobody waits for it: a part of the model takes {brief(member.transfer_s)} s"


def _change(state: State, member: Member, *, distant: bool) -> Note:
    member.distant = distant
    state.changed.add(member.incarnation)
    if not distant:
        return Note(f"{member.name} leaves push mode: its link keeps up with the rounds", "near", who(member))
    for round_ in state.rounds.values():
        round_.called.discard(member.incarnation)
    return Note(
        f"{member.name} switches to push mode: its link takes {brief(member.transfer_s)} s per fragment, and a "
        f"round is due every {brief(state.averages.interval_s(state.pacing))} s",
        "distant",
        who(member),
    )
