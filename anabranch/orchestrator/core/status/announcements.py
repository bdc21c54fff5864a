"""The parts of the state that members read, as protocol messages."""

from __future__ import annotations

from anabranch.orchestrator.core import ranges
from anabranch.orchestrator.core.job import progress
from anabranch.orchestrator.core.rounds import opening
from anabranch.orchestrator.core.state import Member, State
from anabranch.queue.protocol.messages import MAX_TOKENS, Head, Own, Verdict


def head(state: State) -> Head:
    return Head(
        timeline=state.timeline,
        tokens=min(state.tokens, MAX_TOKENS),
        paused=state.paused,
        stopped=state.stopped,
        asked_init=state.asked_init,
        calls=[opening.call_of(round_, state) for _, round_ in sorted(state.rounds.items())],
        job=progress.status(state, state.job) if state.job is not None else None,
        deal=state.lockstep.deal if state.lockstep is not None else None,
    )


def own(member: Member, state: State) -> Own:
    """Return an incarnation's outcomes, data leases and any request to leave."""
    verdicts = [
        Verdict(incarnation=member.incarnation, fragment=fragment, base=base, applied=applied, tokens=tokens)
        for fragment, outcomes in sorted(member.outcomes.items())
        for base, applied, tokens in outcomes
    ] + [
        Verdict(
            incarnation=member.incarnation, fragment=fragment, base=0, applied=applied, tokens=tokens, parcel=number
        )
        for fragment, outcomes in sorted(member.parcels.items())
        for number, applied, tokens in outcomes
    ]
    data = state.data
    if data is not None:
        leases = [ranges.to_message(lease, data) for lease in member.leases.values()]
    else:
        leases = []
    return Own(nonce=member.register.nonce, outcomes=verdicts, leases=leases, leave=member.leave)
