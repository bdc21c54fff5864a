"""The states of a batch, of a step and of a job's shortcuts, with the one table of their transitions.

Every backward pass that the script asks for is made, through whatever its forward pass has really computed. A batch's
state decides only whether those gradients count, and a step's state only whether the optimizer applies them.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, cast


class BatchState(Enum):
    """Whether a batch is this worker's or another's, and whether it has had its backward pass."""

    UNDEALT = auto()
    OWN = auto()  # This worker trains it.
    FOREIGN = auto()  # Another worker does.
    TRAINED = auto()  # It is this worker's, and has had a backward pass.
    PASSED = auto()  # It is another worker's, and has had a backward pass whose gradients were discarded.


class StepState(Enum):
    """What the optimizers do in the script's current step."""

    EMPTY = auto()  # It has no gradient that counts yet.
    TRAINING = auto()  # They apply this worker's gradients, and the job gets the update.
    SUPPRESSED = auto()  # None of their code runs.
    REHEARSING = auto()  # A spare runs the script as it is, on weights that the job never gets.


class Shortcuts(Enum):
    """Whether a worker may skip the other workers' batches, by repeating its own last result for the script."""

    UNPROVEN = auto()  # Every worker trains every batch, while it examines the script.
    ALLOWED = auto()
    REFUSED = auto()


class LoopEvent(Enum):
    """The events that move a batch, a step or a job of an unchanged loop to its next state."""

    TAKE = auto()
    LEAVE = auto()
    BACKWARD = auto()
    TRAIN = auto()
    SUPPRESS = auto()
    REHEARSE = auto()
    END_STEP = auto()
    PASS_EXAMINATION = auto()
    FIND_OBSTACLE = auto()


TRANSITIONS: dict[tuple[Enum, LoopEvent], Enum] = {
    (BatchState.UNDEALT, LoopEvent.TAKE): BatchState.OWN,
    (BatchState.UNDEALT, LoopEvent.LEAVE): BatchState.FOREIGN,
    (BatchState.OWN, LoopEvent.TAKE): BatchState.OWN,  # The turns have ended since it was dealt.
    (BatchState.FOREIGN, LoopEvent.TAKE): BatchState.OWN,  # The same holds here.
    (BatchState.OWN, LoopEvent.BACKWARD): BatchState.TRAINED,
    (BatchState.TRAINED, LoopEvent.BACKWARD): BatchState.TRAINED,
    (BatchState.FOREIGN, LoopEvent.BACKWARD): BatchState.PASSED,
    (BatchState.PASSED, LoopEvent.BACKWARD): BatchState.PASSED,
    (StepState.EMPTY, LoopEvent.TRAIN): StepState.TRAINING,
    (StepState.EMPTY, LoopEvent.SUPPRESS): StepState.SUPPRESSED,
    (StepState.EMPTY, LoopEvent.REHEARSE): StepState.REHEARSING,
    (StepState.TRAINING, LoopEvent.SUPPRESS): StepState.SUPPRESSED,  # The worker is a spare.
    (StepState.TRAINING, LoopEvent.REHEARSE): StepState.REHEARSING,
    (StepState.TRAINING, LoopEvent.END_STEP): StepState.EMPTY,
    (StepState.SUPPRESSED, LoopEvent.SUPPRESS): StepState.SUPPRESSED,
    (StepState.SUPPRESSED, LoopEvent.END_STEP): StepState.EMPTY,
    (StepState.REHEARSING, LoopEvent.REHEARSE): StepState.REHEARSING,
    (StepState.REHEARSING, LoopEvent.END_STEP): StepState.EMPTY,
    (StepState.EMPTY, LoopEvent.END_STEP): StepState.EMPTY,  # The optimizer's closure has begun the next job.
    (Shortcuts.UNPROVEN, LoopEvent.PASS_EXAMINATION): Shortcuts.ALLOWED,
    (Shortcuts.UNPROVEN, LoopEvent.FIND_OBSTACLE): Shortcuts.REFUSED,
    (Shortcuts.ALLOWED, LoopEvent.FIND_OBSTACLE): Shortcuts.REFUSED,
}


def after[AnyState: (BatchState, StepState, Shortcuts)](state: AnyState, event: LoopEvent) -> AnyState:
    assert (state, event) in TRANSITIONS, f"{event} cannot happen in {state}"
    return cast(AnyState, TRANSITIONS[state, event])


class BatchContent(Enum):
    """Whether the script gets a batch's real data, or a copy of an earlier batch."""

    LOADED = auto()
    KEPT = auto()  # It gets the loaded data, whose copies stand in for later batches.
    COPY = auto()  # It gets such a copy. If that is decided in time, the loader reads nothing.


@dataclass(slots=True)
class TrackedBatch:
    """What this worker does with one of the script's batches.

    Attributes:
        whole: The examples that the script has alone.
        size: The examples that this worker has got, which are fewer in a slice.
        share: The share of all batches that this worker was training when this one was dealt.
        indices: Those of its examples, from their draw until the script gets them.
        step: The number of the step with which it was dealt, if the workers take whole steps in turn.
        items: In lockstep, those that it adds to the step. With None, all replicas train it, and the first counts.
    """

    whole: int
    size: int
    state: BatchState = BatchState.UNDEALT
    content: BatchContent = BatchContent.LOADED
    share: float = 1.0
    indices: Any = field(default=None, compare=False)
    step: int | None = None
    items: int | None = None

    @property
    def is_own(self) -> bool:
        return self.state in (BatchState.OWN, BatchState.TRAINED)

    @property
    def is_copy(self) -> bool:
        return self.content is BatchContent.COPY

    def take(self, share: float = 1.0) -> None:
        self.state = after(self.state, LoopEvent.TAKE)
        self.share = share

    def leave(self) -> None:
        self.state = after(self.state, LoopEvent.LEAVE)

    def note_backward(self) -> None:
        self.state = after(self.state, LoopEvent.BACKWARD)


def count_turns(batches: list[TrackedBatch]) -> int:
    """Batches that were dealt together count as one."""
    steps = [batch.step for batch in batches]
    return steps.count(None) + len(set(steps) - {None})
