"""Admission, refusal and expulsion of members."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

from anabranch._version import VERSION
from anabranch.orchestrator.core.events import Received
from anabranch.orchestrator.core.instructions import Consume, ForgetInbox, Instruction, Note, Send
from anabranch.orchestrator.core.ledger import Account
from anabranch.orchestrator.core.members import leaving
from anabranch.orchestrator.core.state import Departed, Joiner, Member, Standing, State
from anabranch.queue.protocol import messages

BOOTSTRAPS = 8  # concurrent downloads of the whole model, limited to protect training traffic
BOOTSTRAP_PARAMETERS = 50_000_000  # More are allowed while their total stays below this.
BOOTSTRAP_S = 10.0
OTHER_LAYOUT = "the model's tensors differ from the run's (layout hash)"


class _Refusal(NamedTuple):
    """Why a worker cannot be a member, with the flags of `messages.Refused`."""

    reason: str
    retry: bool = False
    is_full: bool = False


def join(state: State, event: Received, message: messages.Register, now: float) -> Iterator[Instruction]:
    """Admit or refuse a worker that registers, or let it wait until it may download the model."""
    yield Consume("registration read", message.name, (event.entry,))
    namesakes = [m for m in state.members.values() if m.name == message.name]
    again = next((m for m in namesakes if m.register.nonce == message.nonce), None)
    if again is not None and not again.expelled:  # a repeat: the same answer
        again.seen_at = now
        yield _welcome("registered again", again)
        return
    refusal = _refusal(state, message, namesakes)
    if refusal is not None:
        yield _turn_away(message, refusal)
        if not namesakes:
            yield ForgetInbox("no member was admitted", message.name)
        return
    if not _has_room(state, now):
        if message.name in state.joiners or len(state.joiners) < state.spec.limits.max_members:
            state.joiners[message.name] = Joiner(message, now)
        return
    yield from _let_in(state, message, now)


def let_in_the_next(state: State, now: float) -> Iterator[Instruction]:
    """Admit waiting joiners in order while download slots are free."""
    patience_s = 3 * state.spec.workers.heartbeat_s  # A joiner that still waits has asked again by then.
    while state.joiners and _has_room(state, now):
        joiner = state.joiners.pop(next(iter(state.joiners)))
        namesakes = [m for m in state.members.values() if m.name == joiner.register.name]
        if now - joiner.asked_at <= patience_s and _refusal(state, joiner.register, namesakes) is None:
            yield from _let_in(state, joiner.register, now)


def _let_in(state: State, message: messages.Register, now: float) -> Iterator[Instruction]:
    state.joiners.pop(message.name, None)
    member = _admit(state, message, now)
    yield _welcome(f"{message.role} {message.name} joined" + (f" ({message.label})" if message.label else ""), member)
    yield from leaving.ask_for_init(state)


def _welcome(reason: str, member: Member) -> Send:
    request = member.register
    message = messages.Welcome(name=request.name, nonce=request.nonce, incarnation=member.incarnation)
    return Send(reason, message, "joined", {"role": request.role, "label": request.label, "device": request.device})


def _turn_away(request: messages.Register, refusal: _Refusal) -> Send:
    message = messages.Refused(
        name=request.name,
        nonce=request.nonce,
        reason=refusal.reason[: messages.REASON_LIMIT],
        retry=refusal.retry,
        is_full=refusal.is_full,
    )
    return Send(refusal.reason, message, "turned away")


def _refusal(state: State, message: messages.Register, namesakes: list[Member]) -> _Refusal | None:
    if (refusal := _other_release(message)) is not None:
        return refusal
    if any(m.live for m in namesakes):
        reason = f"the name {message.name!r} is in use by a member with a recent heartbeat; choose another --name"
        return _Refusal(reason, retry=True)
    if state.stopped:
        return _Refusal("the run has stopped")
    if message.name in state.dropped:
        return _Refusal(f"an operator dropped {message.name}; `anabranch admit {message.name}` readmits it")
    limit = state.spec.limits.max_members
    if sum(m.live for m in state.members.values()) >= limit:
        return _Refusal(f"the run is full: limits.max_members = {limit}", retry=True, is_full=True)
    if None not in (state.layout_hash, message.layout_hash) and state.layout_hash != message.layout_hash:
        return _Refusal(OTHER_LAYOUT)
    return None


def _other_release(request: messages.Register) -> _Refusal | None:
    if request.release in ("", VERSION):  # A simulated worker names none.
        return None
    return _Refusal(f"the run has anabranch {VERSION}, but this worker has {request.release}: install {VERSION}")


def refuse_other_releases(state: State) -> Iterator[Instruction]:
    """Stop the members that were not stopped for an upgrade. The updates that they have sent still count."""
    for member in state.members.values():
        if member.live and (refusal := _other_release(member.register)) is not None:
            yield _turn_away(member.register, refusal)


def _has_room(state: State, now: float) -> bool:
    """Whether another member may start downloading the model."""
    if not state.initialized:
        return True
    most = max(BOOTSTRAPS, BOOTSTRAP_PARAMETERS // sum(state.sizes))
    return sum(is_fetching(member, now) for member in state.members.values()) < most


def is_fetching(member: Member, now: float) -> bool:
    """Whether it occupies a download slot. A link slower than `BOOTSTRAP_S` does not strain the server."""
    return member.live and min(member.adopted, default=-1) < 0 and now - member.joined_at < BOOTSTRAP_S


def _admit(state: State, message: messages.Register, now: float) -> Member:
    member = Member(state.next_incarnation, message, Account(), now, now, away_s=_away_s(state, message.name, now))
    member.size_for(len(state.fragments))
    member.standing = _standing(state, message.name)
    state.next_incarnation += 1
    state.members[member.incarnation] = member
    state.changed.add(member.incarnation)
    return member


def _standing(state: State, name: str) -> Standing:
    """Carry a quarantine over to the worker's next incarnation."""
    before = [member.standing for member in state.members.values() if member.name == name]
    if before:
        last = before[-1]
    else:
        last = state.doubted.get(name, Standing())
    if last.aside:
        return replace(last)
    return Standing(times=last.times)


def _away_s(state: State, name: str, now: float) -> float:
    """Return the downtime since this name's last incarnation, or 0 if it left gracefully or is new."""
    everybody: list[Member | Departed] = [*state.members.values(), *state.departed]
    before = [m for m in everybody if m.name == name]
    last = max(before, key=lambda m: m.incarnation, default=None)
    if last is None or last.left:
        return 0.0
    return max(0.0, now - last.seen_at)


def model_initialized(state: State) -> Iterator[Instruction]:
    """Size all members for the initial model, and expel those with a different layout."""
    for member in list(state.members.values()):
        member.size_for(len(state.fragments))
        state.changed.add(member.incarnation)
        if member.register.layout_hash not in (None, state.layout_hash):
            yield from expel(state, member, OTHER_LAYOUT)


def expel(state: State, member: Member, reason: str) -> Iterator[Instruction]:
    member.expelled = True  # Otherwise a silent member's next heartbeat would revive it.
    yield _turn_away(member.register, _Refusal(reason))
    yield from leaving.go(state, member, f"{member.name} was expelled: {reason}")


def dismiss_all(state: State, reason: str) -> Iterator[Instruction]:
    """Expel all members, which must restart under the run's new definition."""
    yield Note(reason, "redefined")
    live = [member for member in state.members.values() if member.live]
    for member in live:
        member.live = False  # none of them is asked for version 0
    for member in live:
        yield from expel(state, member, f"{reason}; restart the worker")
