"""Why a script must not get repetitions. What one worker finds applies to all of them."""

from __future__ import annotations

from enum import Enum

from anabranch.frontends.unchanged_loop.states import LoopEvent, Shortcuts, after
from anabranch.job.facts import JobFacts
from anabranch.workers.common.notes import show

_FACT = "reason against repetitions"


class Obstacle(Enum):
    """Each value completes "the script …". Workers exchange their numbers, so add new ones at the end."""

    CARRIED_STATE = "carries a recurrent state or other tensors from one batch into a later one"
    STATE_PER_EXAMPLE = "keeps its outputs for each example"
    KEPT_GRADIENTS = "combines the gradients of different steps itself"
    OWN_UPDATES = "changes weights by its gradients or its data, outside the step of a model's optimizer"
    CHANGING_MODULE = "has a module that changes its own state in each call"
    OWN_SCHEDULE = "has an optimizer that sets its own learning rate in each step"
    SIDE_EFFECTS = "needs more from its model's calls than their outputs, as through hooks or a list of penalties"
    OTHER_INPUTS = "calls its model with other arguments when its last batch is repeated"
    NO_CALLS = "calls no module outside a compiled function before a backward pass"
    OTHER_LOSS = "computes another loss when its last batch is repeated"
    OTHER_COURSE = "has ended or failed when its last batch was repeated"
    PLATEAU = "gives ReduceLROnPlateau a value that depends on the worker, such as its training loss"
    UNKNOWN = "uses tensors that Anabranch cannot follow"
    UNEVEN_STEPS = "skips or repeats batches so unevenly that a worker's steps do not add up to its share"

    @property
    def allows_slices(self) -> bool:
        """With slices, each worker makes every call and every step, but still lacks the others' examples."""
        return self not in (Obstacle.CARRIED_STATE, Obstacle.STATE_PER_EXAMPLE, Obstacle.OTHER_COURSE)

    @property
    def number(self) -> int:
        return list(Obstacle).index(self)

    @classmethod
    def numbered(cls, number: int) -> Obstacle:
        return dict(enumerate(cls)).get(number, cls.UNKNOWN)


class Evidence:
    """What this worker knows about the script.

    Attributes:
        obstacle: Why the shortcuts are refused.
        harm: An obstacle that has shown only after repetitions had changed what the script keeps.
        repetitions: The batches that this worker has repeated.
        stores_batches: Whether the script keeps its inputs, and so must get all of its real ones.
        has_other_data: Whether a repetition on a copy has met other data too, as from a cache or an own generator.
        mixes_outputs: Whether it combines a module's output with other tensors, such as labels, outside any module.
    """

    def __init__(self) -> None:
        self.shortcuts = Shortcuts.UNPROVEN
        self.obstacle: Obstacle | None = None
        self.harm: Obstacle | None = None
        self.repetitions = 0
        self.stores_batches = False
        self.has_other_data = False
        self.mixes_outputs = False
        self._place = ""
        self._is_shared = False

    def allow(self) -> None:
        if self.shortcuts is Shortcuts.UNPROVEN:
            self.shortcuts = after(self.shortcuts, LoopEvent.PASS_EXAMINATION)

    def refuse(self, obstacle: Obstacle, place: str = "") -> None:
        """The `place` in the script is shown here, and does not leave this machine."""
        if self.obstacle is None:
            self.shortcuts = after(self.shortcuts, LoopEvent.FIND_OBSTACLE)
        elif obstacle.allows_slices or not self.obstacle.allows_slices:
            return
        self.obstacle = obstacle
        self._place = place and f" ({place})"
        self._is_shared = False

    @property
    def allows_slices(self) -> bool:
        return self.obstacle is None or self.obstacle.allows_slices

    def exchange(self, facts: JobFacts, *, can_slice: bool) -> None:
        """Tell the other workers and the user of an obstacle, or learn of theirs."""
        if self.obstacle is None and (number := facts.known(_FACT)) is not None:
            self.refuse(Obstacle.numbered(number))
        if self.obstacle is None or self._is_shared:
            return
        self._is_shared = True
        facts.agree(_FACT, self.obstacle.number)
        outcome = "One worker trains it as it is, and any others are spares. They cannot finish it sooner"
        if can_slice and self.allows_slices:
            outcome = "They can only train slices of each batch"
        show(f"the script {self.obstacle.value}{self._place}, so workers cannot take its batches in turn. {outcome}")
