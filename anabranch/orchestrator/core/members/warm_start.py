"""Relaying of a peer's inner optimizer state to a joiner.

Nothing is stored. If a request or answer is lost, the joiner asks again and lists the peers that could not help.
"""

from __future__ import annotations

from collections.abc import Iterator

from anabranch.merge.codecs import encoded_bytes
from anabranch.orchestrator.core.events import Received
from anabranch.orchestrator.core.instructions import Consume, Instruction, Note, Send
from anabranch.orchestrator.core.job import links
from anabranch.orchestrator.core.rounds import eligibility, outcomes
from anabranch.orchestrator.core.state import Member, State
from anabranch.queue.protocol.messages import PeerState, SendState, StateOffer, StateRequest

WARM_STEPS = 20  # steps after which a peer's optimizer moments are useful
STATE_BYTES = 8  # for each parameter, with the two moments of Adam
MAX_TRANSFER_S = 30.0  # for each of two links. A joiner waits no longer, and the peer's updates would be held up.
PAUSED_PEER_S = 10.0  # For so long after it has joined, a worker waits for a peer that saves or loads its data.


def asked(state: State, event: Received, message: StateRequest, now: float) -> Iterator[Instruction]:
    """Ask the peer that has made the most steps. If all are paused, leave the joiner to ask again for a while."""
    yield Consume("optimizer state request read", event.sender, (event.entry,))
    joiner = yield from outcomes.speaker(state, message.incarnation, event.sender)
    if joiner is None or not joiner.is_worker or not joiner.live:
        return
    others = [m for m in state.members.values() if m is not joiner and m.incarnation not in message.not_from]
    warm = [m for m in others if m.live and m.is_worker and m.steps >= WARM_STEPS]
    longest_s = eligibility.longest_step_s(state, now)
    peers = [m for m in warm if _can_give(m, eligibility.condition(m, state, now, longest_s), joiner)]
    may_still_come = any(not _obstacle(state, m) for m in warm) and now - joiner.joined_at < PAUSED_PEER_S
    if not peers and may_still_come:
        return
    peer = max(peers, key=lambda m: (m.incarnation == joiner.state_from, m.steps, -m.incarnation), default=None)
    reason = "no other worker has a warm optimizer" if peer is None else _obstacle(state, peer)
    if peer is None or reason:
        yield Send(reason, PeerState(to=joiner.incarnation, incarnation=0, reason=reason), "state given")
        return
    joiner.state_from = peer.incarnation
    request = SendState(incarnation=peer.incarnation, to=joiner.incarnation)
    yield Send(f"{joiner.name} starts with the optimizer state of {peer.name}", request, "state asked")


def _can_give(member: Member, condition: str, joiner: Member) -> bool:
    """A peer that was asked before it paused may be uploading its state."""
    healthy = condition in ("live", "joining", "step too long for H", "waits for a merge")
    may_be_uploading = condition == "evaluating" and member.incarnation == joiner.state_from
    return healthy or may_be_uploading


def _obstacle(state: State, peer: Member) -> str:
    if state.full:
        return "the server is full"
    if state.lockstep is not None:
        return "a snapshot has the optimizers' state"
    size = max(1, sum(state.sizes))
    updates = STATE_BYTES * size / encoded_bytes(state.spec.workers.codec, size)
    is_too_slow = updates * links.known_update_s(state, peer.incarnation) > MAX_TRANSFER_S
    return "the link is too slow for an optimizer's state" if is_too_slow else ""


def offered(state: State, event: Received, request: StateOffer) -> Iterator[Instruction]:
    """Pass a peer's answer on, if it was asked and the joiner is still there."""
    yield Consume("optimizer state offer read", event.sender, (event.entry,))
    peer = yield from outcomes.speaker(state, request.incarnation, event.sender)
    joiner = state.members.get(request.to)
    if peer is None or joiner is None or not joiner.live or joiner.state_from != peer.incarnation:
        return
    joiner.state_from = 0
    if request.claim is not None and request.claim.owner != peer.name:
        state.count("messages refused")
        reason = f"optimizer state of {peer.name} refused: the payload is {request.claim.owner}'s"
        yield Note(reason, "refused", {"name": peer.name})
        return
    reason = f"optimizer state of {peer.name} for {joiner.name}"
    short = ""
    if request.claim is None:
        reason = f"{peer.name} has no optimizer state for {joiner.name}: {request.reason}"
        short = outcomes.shortened(reason)
    message = PeerState(to=joiner.incarnation, incarnation=peer.incarnation, claim=request.claim, reason=short)
    yield Send(reason, message, "state given")
