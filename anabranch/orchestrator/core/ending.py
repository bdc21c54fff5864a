"""Stopping a run, after its last epoch or on request, and writing its final checkpoint."""

from __future__ import annotations

from collections.abc import Iterator

from anabranch.orchestrator.core.events import Saved
from anabranch.orchestrator.core.instructions import NOT_ON_TERMINAL, Checkpoint, Ended, Instruction, Note, Send
from anabranch.orchestrator.core.state import State
from anabranch.queue.protocol.messages import Stop


def epoch_done(state: State, *, can_evaluate: bool) -> Iterator[Instruction]:
    """Stop after the last epoch. If the final model can be evaluated, `review` stops once that is done."""
    state.finishing = can_evaluate
    if not can_evaluate:
        yield from _stop_if_done(state)


def review(state: State) -> Iterator[Instruction]:
    """End a finished run. This follows `evaluations.review`, which may begin the last evaluation."""
    if state.finishing and state.evaluating is None and state.data and not state.stopped and not state.draining:
        yield from _stop_if_done(state)


def _stop_if_done(state: State) -> Iterator[Instruction]:
    data = state.data
    epochs = state.spec.data.epochs
    state.finishing = False
    if data is not None and epochs is not None and data.epoch >= epochs and not data.left and not state.stopped:
        yield from stop(state, f"stopped: {epochs} of {epochs} epochs are done")


def stop(state: State, reason: str, command: str = "") -> Iterator[Instruction]:
    """The run is over once a last checkpoint is written."""
    state.stopped = True
    state.finishing = False
    yield Send(reason, Stop(reason=reason), "announced", {"what": "stop", "command": command})
    yield Checkpoint(reason, command, last=True)


def reopen(state: State) -> Iterator[Instruction]:
    """Admit workers again. They get the final model, the evaluations and the best checkpoint."""
    if state.stopped:
        state.stopped = False
        yield Note(
            "the finished job's model is served to scripts that join later", "continued", hints=NOT_ON_TERMINAL
        )


def saved(state: State, event: Saved) -> Iterator[Instruction]:
    details: dict[str, object] = {"where": event.where, "command": event.command}
    if event.where:
        state.unsaved = ""
        yield Note(event.where, "checkpoint", details)
    else:
        state.unsaved = state.unsaved if event.command else event.reason  # An operator gets the error directly.
        state.count("troubles")
        cause = {"nothing_to_write": event.nothing_to_write}
        yield Note(f"no checkpoint was written: {event.reason}", "trouble", details | cause)
    if event.last:
        yield Ended("the run is stopped")
