"""Why a script must not get repetitions. What one worker finds applies to all of them."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum

from anabranch.engines.facts import JobFacts
from anabranch.frontends.unchanged_loop.states import LoopEvent, Shortcuts, after
from anabranch.hook.brief import brief_run
from anabranch.hook.options import launched
from anabranch.workers.common.notes import show

log = logging.getLogger("anabranch.worker")

OBSTACLE_FACT = "reason against repetitions"


class Obstacle(Enum):
    """Why a script must compute every batch. Values complete "the script …". Their numbers are sent, so append."""

    CARRIED_STATE = "carries a recurrent state or other tensors from one batch into a later one"
    STATE_PER_EXAMPLE = "keeps its outputs for each example"
    KEPT_GRADIENTS = "combines the gradients of different steps itself"
    OWN_UPDATES = "changes weights by its gradients or its data, outside the step of a model's optimizer"
    CHANGING_MODULE = "has a module that changes its own state in each call"
    OWN_SCHEDULE = "has an optimizer that sets its own learning rate in each step"
    SIDE_EFFECTS = "needs more from its model's calls than their outputs, as through hooks or a list of penalties"
    OTHER_INPUTS = "calls its model with ever new shapes or options when its last batch is repeated"
    NO_CALLS = "calls no module outside a compiled function before a backward pass"
    OTHER_LOSS = "may act on false values, because it compares a repeated output with other data"
    OTHER_COURSE = "has ended or failed when its last batch was repeated"
    PLATEAU = "gives ReduceLROnPlateau a value that depends on the worker, such as its training loss"
    UNKNOWN = "uses tensors that Anabranch cannot follow"
    UNEVEN_STEPS = "skips or repeats batches so unevenly that a worker's steps do not add up to its share"
    HIDDEN_EVALUATION = "evaluates its model just as it trains it, and has got a training batch's outputs for that"
    OWN_FAILURE = "does something that Anabranch has failed to repeat"
    DIVERGENCE = "changes its model by values that differ between the workers, such as its training loss"
    OWN_STEPS = "may end with another model under local steps"
    OWN_COURSE = "evaluates or ends at other steps on each worker, as when it decides by its training loss"
    LOADING_CLOSURE = "takes its batches from a loader within an optimizer's closure"

    @property
    def remedy(self) -> str:
        return _REMEDIES[self]

    @property
    def allows_slices(self) -> bool:
        """With slices, each worker makes every call and every step, but still lacks the others' examples."""
        return self not in _AGAINST_SLICES

    @property
    def needs_equal_workers(self) -> bool:
        """Whether a spare that trains a copy of its own would end at another step, or with another model."""
        return self in (Obstacle.OTHER_COURSE, Obstacle.OWN_STEPS, Obstacle.OWN_COURSE)

    @property
    def number(self) -> int:
        return list(Obstacle).index(self)

    @classmethod
    def numbered(cls, number: int) -> Obstacle:
        return dict(enumerate(cls)).get(number, cls.UNKNOWN)


_AGAINST_SLICES = (
    Obstacle.CARRIED_STATE,
    Obstacle.STATE_PER_EXAMPLE,
    Obstacle.OTHER_COURSE,
    Obstacle.DIVERGENCE,
    Obstacle.OWN_COURSE,
    Obstacle.LOADING_CLOSURE,
)

#: Each completes "To divide it, …".
_REMEDIES = {
    Obstacle.CARRIED_STATE: "begin each batch with a fresh state, if the model can do without the earlier one",
    Obstacle.STATE_PER_EXAMPLE: "compute those outputs in a pass of their own, under `torch.no_grad()`",
    Obstacle.KEPT_GRADIENTS: "leave that to the momentum of an optimizer from `torch.optim`",
    Obstacle.OWN_UPDATES: "put every trained tensor into a module, and change it only in an optimizer's `step`",
    Obstacle.CHANGING_MODULE: "freeze that state, or set it from the loop if it only follows the step",
    Obstacle.OWN_SCHEDULE: "set the rate from the loop, as a scheduler does",
    Obstacle.SIDE_EFFECTS: "return those values from `forward`",
    Obstacle.OTHER_INPUTS: "take each whole batch from one DataLoader, or keep to a few shapes and options",
    Obstacle.NO_CALLS: "call the model as `model(inputs)`, and compile it with `torch.compile(model)`",
    Obstacle.OTHER_LOSS: "take each whole batch from one DataLoader, or compute those values in an evaluation",
    Obstacle.OTHER_COURSE: "let it accept the same loss twice in a row, and use only what `forward` returns",
    Obstacle.PLATEAU: "give the scheduler the result of a validation after `model.eval()`",
    Obstacle.UNKNOWN: "move that operation into a module's `forward`",
    Obstacle.UNEVEN_STEPS: (
        "filter in the dataset or the sampler. If a GPU lacks memory, use a smaller batch or leave that GPU out"
    ),
    Obstacle.HIDDEN_EVALUATION: "evaluate under `torch.no_grad()`",
    Obstacle.OWN_FAILURE: "keep batches and outputs to plain tensors in tuples, lists or dicts",
    Obstacle.DIVERGENCE: "base such decisions on a validation, on the step's number or on the gradients",
    Obstacle.OWN_STEPS: "accumulate several batches in each step or pass --loss, and use links that allow lockstep",
    Obstacle.OWN_COURSE: "base such decisions on a validation or on the step's number",
    Obstacle.LOADING_CLOSURE: "take them before `optimizer.step`, and let the closure use them",
}


def obstacle_of_earlier_start() -> Obstacle | None:
    """Return the obstacle for which `anabranch launch` has started the script a second time."""
    options = launched()
    return Obstacle[options.obstacle] if options is not None and options.obstacle else None


def has_started_for_equal_workers() -> bool:
    """Whether the script has started again, so that all workers compute the same values in each step."""
    obstacle = obstacle_of_earlier_start()
    return obstacle is not None and obstacle.needs_equal_workers


class Evidence:
    """This worker's findings on whether its script may safely skip the other workers' batches.

    Attributes:
        obstacle: Why the shortcuts are refused.
        harm: An obstacle that has shown only after repetitions had changed what the script keeps.
        repetitions: The batches that this worker has repeated.
        stores_batches: Whether the script keeps its inputs, and so must get all of its real ones.
        has_other_data: Whether a repetition on a copy has met other data too, as from a cache or an own generator.
    """

    def __init__(self) -> None:
        self.shortcuts = Shortcuts.UNPROVEN
        self.obstacle: Obstacle | None = None
        self.harm: Obstacle | None = None
        self.repetitions = 0
        self.stores_batches = False
        self.has_other_data = False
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

    def note_failure(self, action: str, error: Exception) -> None:
        log.debug("%s has failed", action, exc_info=error)
        self.refuse(Obstacle.OWN_FAILURE, failure_of(action, error))

    @contextmanager
    def guarding(self, action: str) -> Iterator[None]:
        """Fall back if our own code fails, since the script runs without it. None of the script's belongs in here."""
        try:
            yield
        except Exception as error:
            self.note_failure(action, error)

    @property
    def allows_slices(self) -> bool:
        return self.obstacle is None or self.obstacle.allows_slices

    def exchange(self, facts: JobFacts, *, can_slice: bool, divides_calls: bool = False) -> None:
        """Tell the other workers and the user of an obstacle, or learn of theirs."""
        if self.obstacle is None and (number := facts.known(OBSTACLE_FACT)) is not None:
            self.refuse(Obstacle.numbered(number))
        if self.obstacle is None or self._is_shared:
            return
        self._is_shared = True
        facts.agree(OBSTACLE_FACT, self.obstacle.number)
        brief_run.note(
            obstacle=f"{self.obstacle.value}{self._place}",
            remedy=self.obstacle.remedy,
            allows_slices=self.allows_slices,
        )
        outcome = "One worker trains it as it is, and any others are spares. They cannot finish it sooner"
        if can_slice and self.allows_slices:
            outcome = "They can only train slices of each batch"
        outcome += f". To divide it, {self.obstacle.remedy}"
        if divides_calls:
            outcome = "Its steps stay as they are alone"
        show(f"the script {self.obstacle.value}{self._place}, so workers cannot take its batches in turn. {outcome}")


def failure_of(action: str, error: Exception) -> str:
    first_line = str(error).partition("\n")[0]
    return f"{action} raised {type(error).__name__}: {first_line[:200]}"
