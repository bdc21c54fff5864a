"""What operators ask for, each command once."""

from __future__ import annotations

from collections.abc import Iterator

from anabranch.errors import SpecError
from anabranch.orchestrator.core import ending
from anabranch.orchestrator.core.events import Heard
from anabranch.orchestrator.core.instructions import Checkpoint, Consume, Instruction, Note, Tell
from anabranch.orchestrator.core.members import agreement, joining
from anabranch.orchestrator.core.rounds import closing, judgement
from anabranch.orchestrator.core.state import COMMANDS_KEPT, DROPPED_KEPT, State, keep
from anabranch.queue.protocol.messages import Command, Leave, Pause, Resume, Setting
from anabranch.spec import check_mutable

NAMED = 12  # members, where a command names none


def commanded(state: State, event: Heard, said: Command, now: float) -> Iterator[Instruction]:
    """Carry out an operator's command. All that follows from it carries the command's id: whoever sent it waits for
    that on the tape."""
    yield Consume("command read", "", (event.entry,))
    if said.id in state.commands:
        return
    keep(state.commands, said.id, COMMANDS_KEPT)
    by = f" (by {said.by})" if said.by else ""
    match said.action:
        case "pause":
            state.paused, state.paused_for = True, said.value if isinstance(said.value, str) else ""
            yield Tell(f"paused{by}", Pause(), "announced", {"what": "pause", "command": said.id})
        case "resume":
            state.paused = False
            yield Tell(f"resumed{by}", Resume(), "announced", {"what": "resume", "command": said.id})
        case "stop":
            yield from ending.stop(state, f"stopped{by}", said.id)
        case "checkpoint":
            yield Checkpoint(f"asked for{by}", said.id)
        case "set":
            yield from _set(state, said, by, now)
        case "drain":
            yield from _drain(state, said, by)
        case "drop":
            yield from _drop(state, said, by, now)
        case "admit":
            yield from _admit(state, said, by)


def _set(state: State, said: Command, by: str, now: float) -> Iterator[Instruction]:
    try:
        if state.revision < 2:  # The journal's release knew fewer settings.
            check_mutable(said.key, said.value, schema=2)
        state.spec = state.spec.changed(said.key, said.value)
    except SpecError as error:
        yield Note(f"setting refused{by}: {error}", "refused", {"key": said.key, "command": said.id})
        return
    reason = f"{said.key} = {said.value}{by}"
    quorum, live = state.spec.rounds.quorum, sum(m.live and m.is_worker for m in state.members.values())
    if said.key == "rounds.quorum" and quorum != "all" and quorum > live:
        reason += f"; only {live} live worker{'s' * (live != 1)}: no round opens until there are {quorum}"
    yield Tell(reason, Setting(key=said.key, value=said.value), "set", {"command": said.id})
    if said.key.startswith("rounds.grace"):
        yield from closing.change_grace(state, now)
    yield from closing.review_all(state, now)  # quorum and grace act at once


def _drain(state: State, said: Command, by: str) -> Iterator[Instruction]:
    """Ask a member to finish its step, send its last contributions and leave. It may come back. What it trained for a
    round that has just closed is lost."""
    member = next((m for m in state.members.values() if m.live and m.name == said.key), None)
    if member is None:
        yield _nobody(state, said)
        return
    member.leave = f"drained{by}"
    state.changed.add(member.incarnation)
    message = Leave(incarnation=member.incarnation, reason=member.leave)
    yield Tell(f"{member.name} is asked to leave{by}", message, "announced", {"what": "drain", "command": said.id})


def _drop(state: State, said: Command, by: str, now: float) -> Iterator[Instruction]:
    """Throw a member out at once and keep its name out. What it sent and is not being merged yet is refused."""
    known = {m.name for m in state.members.values()} | {m.name for m in state.departed}
    if said.key not in known:
        yield _nobody(state, said)
        return
    if said.key not in state.dropped:
        keep(state.dropped, said.key, DROPPED_KEPT)
    reason = f"an operator dropped it{by}"
    for member in [m for m in state.members.values() if m.name == said.key]:
        yield from judgement.refuse_all(state, member, reason)
        if not member.left:
            yield from joining.expel(state, member, reason)
    yield Note(f"{said.key} is dropped{by}", "announced", {"what": "drop", "command": said.id})
    yield from closing.review_all(state, now)


def _admit(state: State, said: Command, by: str) -> Iterator[Instruction]:
    """Let a name in again that was dropped, and merge the work of who was set aside."""
    aside = [m for m in state.members.values() if m.name == said.key and m.standing.aside]
    if said.key not in state.dropped and said.key not in state.doubted and not aside:
        yield _nobody(state, said)
        return
    state.doubted.pop(said.key, None)
    for member in aside:
        yield agreement.let_in(state, member, f"an operator says so{by}", times=0)
    if said.key in state.dropped:
        state.dropped.remove(said.key)
        yield Note(f"{said.key} may join again{by}", "announced", {"what": "admit", "command": said.id})
    else:
        yield Note(f"{said.key} counts again{by}", "announced", {"what": "admit", "command": said.id})


def _nobody(state: State, said: Command) -> Note:
    """Refuse a command for a member that does not exist, and name those that do."""
    live = [member.name for member in state.members.values() if member.live]
    aside = {member.name for member in state.members.values() if member.standing.aside}
    names = sorted({*state.dropped, *state.doubted, *aside} if said.action == "admit" else live)
    more = f" and {len(names) - NAMED} more" if len(names) > NAMED else ""
    choice = f"choose one of {', '.join(names[:NAMED])}{more}" if names else "there is none"
    reason = f"{said.action}: no such member as {said.key!r}; {choice}"
    return Note(reason, "refused", {"name": said.key, "command": said.id})


def later_interval(state: State) -> Iterator[Instruction]:
    """Change H as `rounds.later_inner_steps` says, once so many tokens are merged. This happens once: an operator may
    change H again."""
    settings = state.spec.rounds
    if settings.later_inner_steps is None or state.tokens < settings.later_from_tokens:
        return
    reason = f"{settings.later_from_tokens:,} tokens are merged"
    for key, value in (("inner_steps", settings.later_inner_steps), ("later_inner_steps", None)):
        state.spec = state.spec.changed(f"rounds.{key}", value)
        yield Tell(reason, Setting(key=f"rounds.{key}", value=value), "set")
