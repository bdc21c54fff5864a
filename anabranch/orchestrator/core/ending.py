"""Stopping a run and writing its final checkpoint."""

from __future__ import annotations

from collections.abc import Iterator

from anabranch.orchestrator.core.events import Saved
from anabranch.orchestrator.core.instructions import Checkpoint, Ended, Instruction, Note, Tell
from anabranch.orchestrator.core.state import State
from anabranch.queue.protocol.messages import Stop


def stop(state: State, reason: str, command: str = "") -> Iterator[Instruction]:
    """The run is over once a last checkpoint is written."""
    state.stopped, state.finishing = True, False
    yield Tell(reason, Stop(reason=reason), "announced", {"what": "stop", "command": command})
    yield Checkpoint(reason, command, last=True)


def saved(state: State, event: Saved) -> Iterator[Instruction]:
    details = {"where": event.where, "command": event.command}
    if event.where:
        state.unsaved = ""
        yield Note(event.where, "checkpoint", details)
    else:
        state.unsaved = state.unsaved if event.command else event.reason  # An operator gets the error directly.
        state.count("troubles")
        yield Note(f"no checkpoint was written: {event.reason}", "trouble", details)
    if event.last:
        yield Ended("the run is stopped")
