"""Admission, refusal and expulsion of members."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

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


def join(state: State, event: Received, message: messages.Register, now: float) -> Iterator[Instruction]:
    yield Consume("registration read", message.name, (event.entry,))
    namesakes = [m for m in state.members.values() if m.name == message.name]
    again = next((m for m in namesakes if m.register.nonce == message.nonce), None)
    if again is not None and not again.expelled:  # a repeat: the same answer
        again.seen_at = now
        yield _welcome("registered again", again)
        return
    refusal = _refusal(state, message, namesakes)
    if refusal is not None:
        reason, retry = refusal
        yield _turn_away(reason, message, retry=retry)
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


def _turn_away(reason: str, request: messages.Register, *, retry: bool) -> Send:
    message = messages.Refused(
        name=request.name, nonce=request.nonce, reason=reason[: messages.REASON_LIMIT], retry=retry
    )
    return Send(reason, message, "turned away")


def _refusal(state: State, message: messages.Register, namesakes: list[Member]) -> tuple[str, bool] | None:
    if any(m.live for m in namesakes):
        return (
            f"the name {message.name!r} is in use by a member with a recent heartbeat; choose another --name",
            True,
        )
    if state.stopped:
        return "the run has stopped", False
    if message.name in state.dropped:
        return f"an operator dropped {message.name}; `anabranch admit {message.name}` readmits it", False
    limit = state.spec.limits.max_members
    if sum(m.live for m in state.members.values()) >= limit:
        return f"{messages.FULL}: limits.max_members = {limit}", True
    if None not in (state.layout_hash, message.layout_hash) and state.layout_hash != message.layout_hash:
        return OTHER_LAYOUT, False
    return None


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
    yield _turn_away(reason, member.register, retry=False)
    yield from leaving.go(state, member, f"{member.name} was expelled: {reason}")


def dismiss_all(state: State, reason: str) -> Iterator[Instruction]:
    """Expel all members, which must restart under the run's new definition."""
    yield Note(reason, "redefined")
    live = [member for member in state.members.values() if member.live]
    for member in live:
        member.live = False  # none of them is asked for version 0
    for member in live:
        yield from expel(state, member, f"{reason}; restart the worker")
