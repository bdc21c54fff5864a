"""Joining: who is let in, who is turned away, and why."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from anabranch.orchestrator.core.events import Heard
from anabranch.orchestrator.core.instructions import Consume, ForgetInbox, Instruction, Note, Tell
from anabranch.orchestrator.core.ledger import Account
from anabranch.orchestrator.core.members import leaving
from anabranch.orchestrator.core.state import Departed, Joiner, Member, Standing, State
from anabranch.queue.protocol import messages

BOOTSTRAPS = 8  # members that fetch the whole model at the same time: the others are there to train
BOOTSTRAP_PARAMETERS = 50_000_000  # or more of them, if that is less together
BOOTSTRAP_S = 10.0
OTHER_LAYOUT = "the model's tensors differ from the run's (layout hash)"


def join(state: State, event: Heard, said: messages.Register, now: float) -> Iterator[Instruction]:
    yield Consume("registration read", said.name, (event.entry,))
    namesakes = [m for m in state.members.values() if m.name == said.name]
    again = next((m for m in namesakes if m.register.nonce == said.nonce), None)
    if again is not None and not again.expelled:  # a repeat: the same answer
        again.seen_at = now
        yield _welcome("registered again", again)
        return
    if (refusal := _refusal(state, said, namesakes)) is not None:
        reason, retry = refusal
        yield _turn_away(reason, said, retry=retry)
        if not namesakes:
            yield ForgetInbox("nobody was let in", said.name)
        return
    if not _has_room(state, now):
        if said.name in state.joiners or len(state.joiners) < state.spec.limits.max_members:
            state.joiners[said.name] = Joiner(said, now)
        return
    yield from _let_in(state, said, now)


def let_in_the_next(state: State, now: float) -> Iterator[Instruction]:
    """Somebody has fetched the whole model: it is the turn of whoever has waited longest."""
    patience_s = 3 * state.spec.workers.heartbeat_s  # whoever still waits has asked again by then
    while state.joiners and _has_room(state, now):
        joiner = state.joiners.pop(next(iter(state.joiners)))
        namesakes = [m for m in state.members.values() if m.name == joiner.register.name]
        if now - joiner.asked_at <= patience_s and _refusal(state, joiner.register, namesakes) is None:
            yield from _let_in(state, joiner.register, now)


def _let_in(state: State, said: messages.Register, now: float) -> Iterator[Instruction]:
    state.joiners.pop(said.name, None)
    member = _admit(state, said, now)
    yield _welcome(f"{said.role} {said.name} joined" + (f" ({said.label})" if said.label else ""), member)
    yield from leaving.ask_for_init(state)


def _welcome(reason: str, member: Member) -> Tell:
    said = member.register
    message = messages.Welcome(name=said.name, nonce=said.nonce, incarnation=member.incarnation)
    return Tell(reason, message, "joined", {"role": said.role, "label": said.label, "device": said.device})


def _turn_away(reason: str, said: messages.Register, *, retry: bool) -> Tell:
    message = messages.Refused(name=said.name, nonce=said.nonce, reason=reason[: messages.REASON_LIMIT], retry=retry)
    return Tell(reason, message, "turned away")


def _refusal(state: State, said: messages.Register, namesakes: list[Member]) -> tuple[str, bool] | None:
    if any(m.live for m in namesakes):
        return (
            f"the name {said.name!r} is in use by a member heard a moment ago; choose another --name",
            True,
        )
    if state.stopped:
        return "the run has stopped", False
    if said.name in state.dropped:
        return f"an operator dropped {said.name}; `anabranch admit {said.name}` lets it in again", False
    limit = state.spec.limits.max_members
    if sum(m.live for m in state.members.values()) >= limit:
        return f"{messages.FULL}: limits.max_members = {limit}", True
    if None not in (state.layout_hash, said.layout_hash) and state.layout_hash != said.layout_hash:
        return OTHER_LAYOUT, False
    return None


def _has_room(state: State, now: float) -> bool:
    """Whether one more may fetch the model. Before it is born there is nothing to fetch."""
    if not state.born:
        return True
    most = max(BOOTSTRAPS, BOOTSTRAP_PARAMETERS // sum(state.sizes))
    return sum(is_fetching(member, now) for member in state.members.values()) < most


def is_fetching(member: Member, now: float) -> bool:
    """Whether it still fetches the whole model. After `BOOTSTRAP_S` it no longer counts: a link that slow does not
    strain the server."""
    return member.live and min(member.adopted, default=-1) < 0 and now - member.joined_at < BOOTSTRAP_S


def _admit(state: State, said: messages.Register, now: float) -> Member:
    member = Member(state.next_incarnation, said, Account(), now, now, away_s=_away_s(state, said.name, now))
    member.size_for(len(state.fragments))
    member.standing = _standing(state, said.name)
    state.next_incarnation += 1
    state.members[member.incarnation] = member
    state.changed.add(member.incarnation)
    return member


def _standing(state: State, name: str) -> Standing:
    """Whoever was set aside stays so when it comes back."""
    before = [member.standing for member in state.members.values() if member.name == name]
    last = before[-1] if before else state.doubted.get(name, Standing())
    return replace(last) if last.aside else Standing(times=last.times)


def _away_s(state: State, name: str, now: float) -> float:
    """How long the newest incarnation of that name had been silent; 0 if it said farewell, or there was none."""
    everybody: list[Member | Departed] = [*state.members.values(), *state.departed]
    before = [m for m in everybody if m.name == name]
    last = max(before, key=lambda m: m.incarnation, default=None)
    return 0.0 if last is None or last.left else max(0.0, now - last.seen_at)


def born(state: State) -> Iterator[Instruction]:
    """The layout is known now: expel whoever brought another one."""
    for member in list(state.members.values()):
        member.size_for(len(state.fragments))
        state.changed.add(member.incarnation)
        if member.register.layout_hash not in (None, state.layout_hash):
            yield from expel(state, member, OTHER_LAYOUT)


def expel(state: State, member: Member, reason: str) -> Iterator[Instruction]:
    """Turn away a member that was let in."""
    member.expelled = True  # also one that is silent now: its next heartbeat would bring it back
    yield _turn_away(reason, member.register, retry=False)
    yield from leaving.go(state, member, f"{member.name} was turned away: {reason}")


def dismiss_all(state: State, reason: str) -> Iterator[Instruction]:
    """Expel all members, since the run has another definition now. They begin anew under it."""
    yield Note(reason, "redefined")
    live = [member for member in state.members.values() if member.live]
    for member in live:
        member.live = False  # none of them is asked for version 0
    for member in live:
        yield from expel(state, member, f"{reason}; start it again")
