"""Operator commands, each executed once."""

from __future__ import annotations

from collections.abc import Iterator

from anabranch._util.values import count_text, list_some
from anabranch.errors import SpecError
from anabranch.orchestrator.core import ending
from anabranch.orchestrator.core.events import Received
from anabranch.orchestrator.core.instructions import Checkpoint, Consume, Instruction, Note, Send
from anabranch.orchestrator.core.members import agreement, joining
from anabranch.orchestrator.core.rounds import closing, judgement
from anabranch.orchestrator.core.state import COMMANDS_KEPT, DROPPED_KEPT, State, keep
from anabranch.orchestrator.core.status.findings import several
from anabranch.queue.protocol.messages import Command, Leave, Pause, Resume, Setting
from anabranch.spec import SCHEDULE

MAX_MEMBERS_LISTED = 12  # members listed in an error message


def commanded(state: State, event: Received, message: Command, now: float) -> Iterator[Instruction]:
    """Execute a command. The resulting events carry its id, which the sender waits for in the event log."""
    yield Consume("command read", "", (event.entry,))
    if message.id in state.commands:
        return
    keep(state.commands, message.id, COMMANDS_KEPT)
    by = f" (by {message.by})" if message.by else ""
    match message.action:
        case "pause" | "resume" if state.stopped:
            reason = f"{message.action}: the run is stopped; restart the synchronizer to continue it"
            yield Note(reason, "refused", {"command": message.id})
        case "pause":
            state.paused = True
            state.paused_for = message.value if isinstance(message.value, str) else ""
            yield Send(f"paused{by}", Pause(), "announced", {"what": "pause", "command": message.id})
        case "resume":
            state.paused = False
            yield Send(f"resumed{by}", Resume(), "announced", {"what": "resume", "command": message.id})
        case "stop":
            yield from ending.stop(state, f"stopped{by}", message.id)
        case "checkpoint":
            yield Checkpoint(f"requested{by}", message.id)
        case "set":
            yield from _set(state, message, by, now)
        case "drain":
            yield from _drain(state, message, by)
        case "drop":
            yield from _drop(state, message, by, now)
        case "admit":
            yield from _admit(state, message, by)


def _set(state: State, message: Command, by: str, now: float) -> Iterator[Instruction]:
    try:
        state.spec = state.spec.changed(message.key, message.value)
    except SpecError as error:
        yield Note(f"setting refused{by}: {error}", "refused", {"key": message.key, "command": message.id})
        return
    reason = f"{message.key} = {message.value}{by}"
    quorum = state.spec.rounds.quorum
    live = sum(m.live and m.is_worker for m in state.members.values())
    if message.key == "rounds.quorum" and quorum != "all" and quorum > live:
        reason += f"; only {count_text(live, 'live worker')}: no round opens until there are {quorum}"
    if message.key in SCHEDULE and (deaf := _own_schedule(state)):
        reason += f"; no effect on {several(deaf)}: custom training loops keep their own schedule"
    yield Send(reason, Setting(key=message.key, value=message.value), "set", {"command": message.id})
    if message.key.startswith("rounds.grace"):
        yield from closing.change_grace(state, now)
    yield from closing.review_all(state, now)  # quorum and grace act at once


def _own_schedule(state: State) -> list[str]:
    return [m.name for m in state.members.values() if m.live and m.is_worker and not m.register.evaluates]


def _drain(state: State, request: Command, by: str) -> Iterator[Instruction]:
    """Ask a member to contribute once more and leave. Work for a just-closed round is lost; it may rejoin."""
    member = next((m for m in state.members.values() if m.live and m.name == request.key), None)
    if member is None:
        yield _nobody(state, request)
        return
    member.leave = f"drained{by}"
    state.changed.add(member.incarnation)
    message = Leave(incarnation=member.incarnation, reason=member.leave)
    yield Send(f"{member.name} is asked to leave{by}", message, "announced", {"what": "drain", "command": request.id})


def _drop(state: State, message: Command, by: str, now: float) -> Iterator[Instruction]:
    """Expel a member, ban its name, and refuse its contributions that are not yet being merged."""
    known = {m.name for m in state.members.values()} | {m.name for m in state.departed}
    if message.key not in known:
        yield _nobody(state, message)
        return
    if message.key not in state.dropped:
        keep(state.dropped, message.key, DROPPED_KEPT)
    reason = f"an operator dropped it{by}"
    for member in [m for m in state.members.values() if m.name == message.key]:
        yield from judgement.refuse_all(state, member, reason)
        if not member.left:
            yield from joining.expel(state, member, reason)
    yield Note(f"{message.key} is dropped{by}", "announced", {"what": "drop", "command": message.id})
    yield from closing.review_all(state, now)


def _admit(state: State, message: Command, by: str) -> Iterator[Instruction]:
    """Lift a name's ban and quarantine."""
    aside = [m for m in state.members.values() if m.name == message.key and m.standing.aside]
    if message.key not in state.dropped and message.key not in state.doubted and not aside:
        yield _nobody(state, message)
        return
    state.doubted.pop(message.key, None)
    for member in aside:
        yield agreement.let_in(state, member, f"an operator admitted it{by}", times=0)
    if message.key in state.dropped:
        state.dropped.remove(message.key)
        yield Note(f"{message.key} may join again{by}", "announced", {"what": "admit", "command": message.id})
    else:
        yield Note(
            f"{message.key} is no longer quarantined{by}", "announced", {"what": "admit", "command": message.id}
        )


def _nobody(state: State, message: Command) -> Note:
    """Refuse a command for a member that does not exist, and name those that do."""
    live = [member.name for member in state.members.values() if member.live]
    aside = {member.name for member in state.members.values() if member.standing.aside}
    names = sorted({*state.dropped, *state.doubted, *aside} if message.action == "admit" else live)
    if names:
        choice = f"choose one of {list_some(names, MAX_MEMBERS_LISTED)}"
    else:
        choice = "there are no candidates"
    reason = f"{message.action}: no member named {message.key!r}; {choice}"
    return Note(reason, "refused", {"name": message.key, "command": message.id})


def later_interval(state: State) -> Iterator[Instruction]:
    """Switch to `rounds.later_inner_steps` at its token threshold, only once so that operators can override it."""
    settings = state.spec.rounds
    if settings.later_inner_steps is None or state.tokens < settings.later_from_tokens:
        return
    reason = f"{settings.later_from_tokens:,} tokens are merged"
    for key, value in (("inner_steps", settings.later_inner_steps), ("later_inner_steps", None)):
        state.spec = state.spec.changed(f"rounds.{key}", value)
        yield Send(reason, Setting(key=f"rounds.{key}", value=value), "set")
