"""Decides how much each backward pass counts. That of another worker's batch is made too, with a factor of 0."""

from __future__ import annotations

import torch

from anabranch.frontends.unchanged_loop.evidence.examination import Examination
from anabranch.frontends.unchanged_loop.evidence.stepless_passes import SteplessPasses
from anabranch.frontends.unchanged_loop.patches.backward import BackwardPass
from anabranch.frontends.unchanged_loop.repetition.stand_in_gradients import StandInGradients
from anabranch.frontends.unchanged_loop.states import StepState, TrackedBatch
from anabranch.frontends.unchanged_loop.stepping.slower_optimizers import SlowerOptimizers
from anabranch.frontends.unchanged_loop.stepping.steps import ScaledSteps
from anabranch.frontends.unchanged_loop.tracking.registry import parameters_of


class BackwardPasses:
    """Weighs each backward pass, by 0 for another worker's batch. Call `begin` and `end` around each."""

    def __init__(
        self, optimizers: list[torch.optim.Optimizer], steps: ScaledSteps, examination: Examination, loss: str
    ) -> None:
        self._last_loss: torch.Tensor | None = None  # of this worker's last batch
        self.stand_ins = StandInGradients(one for optimizer in optimizers for one in parameters_of(optimizer))
        self.slower_optimizers = SlowerOptimizers(optimizers)
        self._stepless = SteplessPasses(parameters_of(optimizers[0]), examination.evidence)
        self._steps = steps
        self._examination = examination
        self._is_summed = loss == "sum"
        self._has_one_optimizer = len(optimizers) == 1
        self._vacancies: list[tuple[torch.Tensor, bool]] = []
        self._step_batches = 0
        self._has_new_gradients = False
        with examination.evidence.guarding("standing in for gradients"):
            self.stand_ins.after_real_pass()  # The script has made one before it joined.

    @property
    def step_loss(self) -> torch.Tensor | None:
        """An estimate of the step's loss. A script that accumulates has divided each batch's by their number."""
        if self._last_loss is None or self._step_batches < 2:
            return self._last_loss
        return self._last_loss * self._step_batches

    def begin(
        self, backward: BackwardPass, batch: TrackedBatch, *, is_first: bool, begins_step: bool, is_lockstep: bool
    ) -> float:
        """Return the factor on the loss. The pass `is_first` of its batch, and may also begin a step."""
        self._examination.before_backward(backward)
        if begins_step:
            self._step_batches = 0
            self._has_new_gradients = False
        self._step_batches += is_first
        if is_first and self._has_one_optimizer:
            self._stepless.before_batch(begins_step=begins_step)
        if batch.is_own:
            self.stand_ins.remove()
        self.slower_optimizers.before_backward()
        if not batch.is_own:
            self._vacancies = self.stand_ins.vacancies(are_cleared=begins_step and self._has_one_optimizer)
            return 0.0
        if not is_first and backward.loss is None and self._examination.passes_gradients_on:
            return 1.0  # Those gradients have the factor already.
        if is_first and backward.loss is not None:
            self._last_loss = backward.loss.clone()  # A CUDA graph reuses the memory of its outputs.
            if self._is_summed:
                self._last_loss /= batch.size
        if is_lockstep:  # The optimizers get the sum of all slices, which needs no correction.
            batch = TrackedBatch(batch.whole, batch.whole)
        else:
            self._steps.note_pass()
        if self._steps.state is StepState.EMPTY:
            self._steps.begin(batch)
        factor = self._steps.strides.gradient_factor(batch.share)
        if self._is_summed:  # A slice's sum is scaled up to the whole batch's, since the updates are averaged.
            factor *= batch.whole / batch.size
        return factor

    @property
    def _is_accumulating(self) -> bool:
        """Whether further batches will add to the gradients. Only their final norms matter to the next step."""
        return self._has_one_optimizer and self._step_batches < self._steps.strides.accumulation

    def end(self, backward: BackwardPass, batch: TrackedBatch, *, may_be_repeated: bool, has_stepped: bool) -> None:
        """A script that `has_stepped` within the pass has used and freed its gradients already."""
        with self._examination.evidence.guarding("standing in for gradients"):
            self._has_new_gradients |= batch.is_own and may_be_repeated
            if self._has_new_gradients and not self._is_accumulating:
                self._has_new_gradients = False
                self.stand_ins.after_real_pass()
            if not batch.is_own and not has_stepped:
                self.stand_ins.fill(self._vacancies, is_beside_real=self._steps.state is StepState.TRAINING)
        self._vacancies = []
        if batch.is_own:
            self._steps.edits.mark()
        if not has_stepped:
            self.slower_optimizers.after_backward(batch)
        self._examination.after_backward(backward)
        self._stepless.after_backward()
