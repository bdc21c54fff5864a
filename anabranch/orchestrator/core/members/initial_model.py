"""Acceptance of the initial model (version 0)."""

from __future__ import annotations

from collections.abc import Iterator

from anabranch.orchestrator.core.events import InitFailed, InitReady, Received
from anabranch.orchestrator.core.instructions import Birth, Consume, FetchInit, Instruction, Note, Send
from anabranch.orchestrator.core.job import head_start
from anabranch.orchestrator.core.members import joining, leaving
from anabranch.orchestrator.core.state import FragmentState, State
from anabranch.queue.protocol.messages import Born, Init

ASK_ANOTHER_S = 15.0
MAX_UPLOADS = 2  # Each takes server memory for a float32 model, and they may share the server's link.


def ask_another(state: State, now: float) -> Iterator[Instruction]:
    """Ask a second worker if the upload is slow, if it needs no network, or if it has the same model and can thus
    upload half of it. The first offer wins."""
    if not state.asked_init or not (candidates := leaving.init_candidates(state)):
        return
    waited_s = now - state.init_requests.setdefault(state.asked_init, now)
    asked = [member for member in candidates if member.incarnation in state.init_requests]
    steps = {member.register.step for member in asked}  # A head start may be about to declare its job at this step.
    others = [m for m in candidates if m.incarnation not in state.init_requests and steps <= {m.register.step}]
    if not others:
        return
    other = others[0]
    is_remote = not any(member.register.beside for member in asked)
    is_closer = is_remote and other.register.beside
    is_shared = state.initial is not None
    helps = is_remote and is_shared and other.capacity is not None
    # Two workers that divide an upload take the memory of one, so a closer worker may still overtake them.
    has_room = len(asked) < MAX_UPLOADS or (is_shared and is_closer)
    if has_room and (is_closer or helps or waited_s >= ASK_ANOTHER_S):
        state.init_requests[other.incarnation] = now
        yield leaving.request_init(state, other, asked[0] if asked and helps and not is_closer else None)


def offered(state: State, event: Received, message: Init) -> Iterator[Instruction]:
    asked = state.speaker(message.incarnation, event.sender)
    requested = message.incarnation in (state.asked_init, *state.init_requests)
    if state.initialized or asked is None or not requested:
        yield Consume("not requested", event.sender, (event.entry,))
        yield Note(f"initial weights of {event.sender} refused: they were not requested", "refused")
    elif state.init_reading:
        yield Consume("duplicate offer", event.sender, (event.entry,))
    else:
        state.init_reading = True
        yield FetchInit("verify version 0", message.incarnation, event.entry, message)


def failed(state: State, event: InitFailed) -> Iterator[Instruction]:
    """Dismiss a worker whose initial weights cannot be used, and ask another one."""
    yield from _read(state, event.incarnation, event.entry)
    if state.initialized or state.orphaned:
        return
    state.init_requests.pop(event.incarnation, None)
    giver = state.members.get(event.incarnation)
    name = giver.name if giver is not None else ""
    if event.incarnation == state.asked_init:
        state.asked_init = 0
    yield Note(f"initial weights of {name} refused: {event.reason}", "refused", {"name": name})
    if giver is not None and event.gone:
        giver.expelled = True  # An incarnation uploads only once. The worker rejoins when this one is closed.
        yield from leaving.go(state, giver, f"{name} must rejoin and send its initial weights again")
    elif giver is not None:
        yield from joining.expel(state, giver, f"its initial weights cannot be used: {event.reason}")
    yield from leaving.ask_for_init(state)


def ready(state: State, event: InitReady) -> Iterator[Instruction]:
    """Make a verified initial model the run's version 0, unless the run has one already."""
    yield from _read(state, event.incarnation, event.entry)
    if state.initialized or state.orphaned:
        return
    state.init_requests.clear()
    yield from head_start.end(state)
    state.layout_hash = event.layout_hash
    state.timeline = f"0-{state.nonce}"
    state.fragments = [
        FragmentState(index, size, digest)
        for index, (size, digest) in enumerate(zip(event.sizes, event.digests, strict=True))
    ]
    reason = f"version 0 of {len(state.fragments)} fragments, {sum(event.sizes):,} parameters"
    wished = state.spec.rounds.fragments
    if wished > len(state.fragments):
        reason += f" (rounds.fragments = {wished}, but the model has only {len(state.fragments)} tensors)"
    yield Birth(reason, state.timeline)
    yield from joining.model_initialized(state)  # Expel mismatched members before they fetch the model.
    yield Send(reason, Born(timeline=state.timeline))


def _read(state: State, incarnation: int, entry: bytes | None) -> Iterator[Instruction]:
    state.init_reading = False
    giver = state.members.get(incarnation)
    if entry is not None and giver is not None:
        yield Consume("version 0 read", giver.name, (entry,))
