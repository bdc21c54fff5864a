"""Decides whether a job's batches may be sliced. A slice only saves time, so any doubt keeps them whole."""

from __future__ import annotations

from enum import Enum

import torch
from torch.nn.modules.loss import CrossEntropyLoss, NLLLoss

from anabranch.engines.facts import JobFacts
from anabranch.frontends.unchanged_loop.patches.backward import BackwardPass
from anabranch.frontends.unchanged_loop.slicing.declaration import DeclarationVerdict, LossCheck
from anabranch.frontends.unchanged_loop.slicing.loss_terms import LossTerm, divisors_of, factors_of, terms_of
from anabranch.frontends.unchanged_loop.states import TrackedBatch
from anabranch.workers.common.notes import show

FIRST_READINGS = 8  # The graphs of so many losses are read at first.
READING_INTERVAL = 64  # After those, one in so many is read, since a script may add a term later.
_FACT = "reason for whole batches"
_CONFIRMED_FACT = "kind of loss is confirmed"


class SliceObstacle(Enum):
    """The reasons not to split a script's batches. Workers exchange their positions, so add new ones at the end."""

    WEIGHTED_MEAN = "its loss has class weights, or divides by another value of the whole batch"
    MIXED_TERMS = "its loss mixes a sum over the examples with a mean or a penalty"
    OTHER_KIND = "its loss does not behave as --loss says. Check whether it is a mean or a sum"
    DEPENDENT_EXAMPLES = "its loss on a slice is neither a mean's nor a sum's, so the examples depend on each other"
    NOISY_LOSS = "its loss is too noisy to confirm --loss"
    PLATEAU_SCHEDULER = "its ReduceLROnPlateau may follow a training loss, which a slice would change"
    STORED_BATCHES = "it keeps its batches, as itertools.cycle does"
    OTHER_THREAD = "another thread reads its loader, and might keep the batches"
    COMPILED_LOSS = "its loss is compiled or fused, which hides how it combines the examples"
    UNEQUAL_TOKENS = "its loss is a mean over a number of tokens or elements that differs between the batches"
    WHOLE_STEPS = "its treatment of the gradients needs those of a whole step"


_OF_VERDICT = {
    DeclarationVerdict.OTHER_KIND: SliceObstacle.OTHER_KIND,
    DeclarationVerdict.NEITHER: SliceObstacle.DEPENDENT_EXAMPLES,
    DeclarationVerdict.UNSURE: SliceObstacle.NOISY_LOSS,
}


class SliceCheck:
    """Decides whether a job's batches may be split among the workers without changing the result.

    The worker reports each batch that it loads and trains, and calls `exchange` after each step. What one worker
    finds applies to all of them.
    """

    def __init__(self, facts: JobFacts, model: torch.nn.Module, loss: str, *, is_known_tool: bool) -> None:
        """`loss` is "mean" or "sum", or "" if the batches stay whole anyway."""
        self._facts = facts
        self._loss = loss
        self._is_known_tool = is_known_tool
        self._loss_check = LossCheck(loss)
        self._obstacle: SliceObstacle | None = None
        self._reason = ""  # It is more exact than the obstacle, and stays on this worker.
        self._is_shown = False
        self._is_confirmed = is_known_tool  # Noise on this worker does not undo another worker's evidence.
        self._trained_batches = 0
        self._passes = 0  # of the current batch
        self._divisors: dict[tuple[int, int, int], list[float]] = {}  # by the examples, the pass and the terms
        criteria = [module for module in model.modules() if isinstance(module, CrossEntropyLoss | NLLLoss)]
        if any(criterion.weight is not None and criterion.reduction == "mean" for criterion in criteria):
            self.refuse(SliceObstacle.WEIGHTED_MEAN)  # Compiling the model hides that from its graph.

    @property
    def allows_slices(self) -> bool:
        return bool(self._loss) and self._obstacle is None

    def refuse(self, obstacle: SliceObstacle, reason: str = "") -> None:
        if self.allows_slices:
            self._obstacle = obstacle
            self._reason = reason

    def wants_whole_batch(self) -> bool:
        """Call this for each batch that could be sliced. Any thread may do so."""
        has_evidence = self._trained_batches > 0
        return not (self.allows_slices and has_evidence) or (self._compares and self._loss_check.wants_whole_batch())

    @property
    def _compares(self) -> bool:
        """Whether this worker checks `--loss`. One whose slices give no samples relies on another's evidence."""
        return self._loss_check.verdict is None and (self._loss_check.has_samples or not self._is_confirmed)

    def wants_whole_step(self, step: int) -> bool:
        """Like `wants_whole_batch`, in lockstep. All replicas alternate in the same steps, until one has evidence."""
        has_evidence = self._trained_batches > 0
        return not has_evidence or (not self._is_confirmed and self._loss_check.wants_whole_batch(step))

    def before_backward(self, batch: TrackedBatch, backward: BackwardPass, *, is_first: bool) -> None:
        """`is_first` holds for the first backward pass of a batch."""
        if not self.allows_slices or backward.loss is None:
            return
        self._trained_batches += is_first
        self._passes = 1 if is_first else self._passes + 1
        is_due = self._trained_batches <= FIRST_READINGS or self._trained_batches % READING_INTERVAL == 0
        if is_due and not self._is_known_tool:
            self._read_terms(set().union(*(terms_of(root, batch.size) for root in backward.roots)))
            divisors = [divisor for root in backward.roots for divisor in divisors_of(root)]
            if self._loss == "mean":
                divisors += [factor for root in backward.roots for factor in factors_of(root)]
            if divisors != self._divisors.setdefault((batch.size, self._passes, len(divisors)), divisors):
                self.refuse(SliceObstacle.UNEQUAL_TOKENS)
        if is_first and self._compares:
            self._loss_check.observe(batch, backward.loss)
        verdict = self._loss_check.verdict
        if verdict in _OF_VERDICT and not (verdict is DeclarationVerdict.UNSURE and self._is_confirmed):
            self.refuse(_OF_VERDICT[verdict])

    def _read_terms(self, terms: set[LossTerm]) -> None:
        if LossTerm.WEIGHTED_MEAN in terms:
            self.refuse(SliceObstacle.WEIGHTED_MEAN)
        if LossTerm.COMPILED in terms:
            self.refuse(SliceObstacle.COMPILED_LOSS)
        # The losses cannot show whether a small term's divisor follows the size of the slices.
        has_sum = bool(terms & {LossTerm.SUM, LossTerm.DIVIDED_SUM})
        if (has_sum and LossTerm.MEAN in terms) or (self._loss == "sum" and LossTerm.PENALTY in terms):
            self.refuse(SliceObstacle.MIXED_TERMS)

    def exchange(self) -> None:
        """Tell the other workers of an obstacle or a confirmation, or learn of theirs."""
        if not self._loss or self._is_shown:
            return
        if not self._is_confirmed:
            if self._loss_check.verdict is DeclarationVerdict.CONFIRMED:
                self._facts.agree(_CONFIRMED_FACT, 1)
            self._is_confirmed = self._facts.known(_CONFIRMED_FACT) is not None
        obstacles = list(SliceObstacle)
        if self._obstacle is not None:
            self._facts.agree(_FACT, obstacles.index(self._obstacle))
        elif (found := self._facts.known(_FACT)) is not None:
            self._obstacle = obstacles[min(found, len(obstacles) - 1)]
        else:
            return
        self._is_shown = True
        reason = self._reason or self._obstacle.value
        show(f"the workers train the script's whole batches in turn instead of slices, because {reason}")
