"""Follows the optimizers' steps, and applies the factors of `strides.py` to them."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

import torch

from anabranch.engines.optimizer.response import OptimizerResponse
from anabranch.engines.optimizer.scalers import HiddenScalers
from anabranch.engines.optimizer.step import WHOLE, OptimizerStep
from anabranch.frontends.unchanged_loop.states import LoopEvent, StepState, TrackedBatch, after
from anabranch.frontends.unchanged_loop.stepping.gradient_edits import GradientEdits
from anabranch.frontends.unchanged_loop.stepping.strides import Strides
from anabranch.frontends.unchanged_loop.tracking.registry import parameters_of


class ScaledSteps:
    """Follows the script's optimizer steps, and scales or suppresses each for this worker's share of the data.

    A step begins with its first real backward pass, and ends once the optimizers have stepped.

    Attributes:
        state: What the optimizers do in the current step.
        last_state: What they have done in the one before.
        skipped: The steps that a gradient scaler has skipped.
        strides: The source of the factors.
        scalers: The script's gradient scalers.
        edits: Notices what the script itself does to its gradients.
        whole_step_reason: Why a worker must not train a part of a step, or "".
    """

    def __init__(
        self,
        optimizers: list[torch.optim.Optimizer],
        responses: list[OptimizerResponse | None] | None,
        synchronized: list[torch.nn.Parameter],
        stack: ExitStack,
        *,
        scales_clipping: bool,
    ) -> None:
        """Without `responses`, the job uses fixed factors."""
        self.state = StepState.EMPTY
        self.last_state = StepState.EMPTY
        self.skipped = 0
        self.strides = Strides(responses)
        self.scalers = HiddenScalers(stack)
        self._step = OptimizerStep(optimizers)
        self._step.install(stack, scales_clipping=scales_clipping, noises=self.strides.noises)
        self.edits = GradientEdits(optimizers, stack)
        self.whole_step_reason = ""
        self._stepping: set[int] = set()  # the optimizers that have ever stepped
        known = set(map(id, synchronized))
        self._local: dict[int, list[torch.Tensor]] = {}  # the parameters of each optimizer that stay on this worker
        self._parameters: dict[int, list[torch.Tensor]] = {}
        for optimizer in optimizers:
            parameters = parameters_of(optimizer)
            self._local[id(optimizer)] = [one for one in parameters if id(one) not in known and not one.requires_grad]
            self._parameters[id(optimizer)] = parameters

    @property
    def optimizer_step(self) -> OptimizerStep:
        return self._step

    def knows(self, optimizer: Any) -> bool:
        return id(optimizer) in self._parameters

    def trains_further_parameters(self, optimizer: torch.optim.Optimizer) -> bool:
        """Whether the script has added, replaced or unfrozen some since the job began."""
        are_the_same = list(map(id, parameters_of(optimizer))) == list(map(id, self._parameters[id(optimizer)]))
        return not are_the_same or any(one.requires_grad for one in self._local[id(optimizer)])

    def begin(self, batch: TrackedBatch) -> None:
        """Begin a real step, with the factors for this batch's share and slice."""
        self.state = after(self.state, LoopEvent.TRAIN)
        self._step.begin(self.strides.begin(batch.share, batch.size, batch.whole))
        if batch.size < batch.whole or (batch.share < 1 and self.strides.accumulation > 1):
            self.edits.begin_step()

    def note_pass(self) -> None:
        """Call this before each backward pass under local steps. `edits` cannot see into a closure."""
        if self.is_stepping:
            self.whole_step_reason = "the script computes its gradients in an optimizer's closure"

    def set_stride(self, optimizer: torch.optim.Optimizer, share: float, batches: int, repayment: float) -> None:
        """Call this before an optimizer's step, when the number of its batches is known."""
        self.edits.before_step(optimizer, batches)
        if share != 1:
            self._step.set_factors(self.strides.before_step(optimizer, share, batches, repayment))

    def leave_out(self, event: LoopEvent) -> None:
        """Suppress or rehearse the current step, which then has no factors and does not count as work."""
        if self.state is StepState.EMPTY:
            self._step.begin()
        elif self.state is StepState.TRAINING:
            self._step.set_part(WHOLE)
        self.state = after(self.state, event)

    def note_skipped(self, optimizer: torch.optim.Optimizer) -> None:
        self.skipped += 1
        self._step.made.add(id(optimizer))

    def end_failed_step(self) -> bool:
        """Count an optimizer's step that has raised an error as made. Call this where no step can be running."""
        return self._step.end_failed()

    @property
    def is_stepping(self) -> bool:
        return self._step.is_stepping

    def has_stepped(self, optimizer: Any = None) -> bool:
        """Whether this optimizer, or else any, has made the current step."""
        if optimizer is None:
            return bool(self._step.made)
        return id(optimizer) in self._step.made

    @property
    def is_complete(self) -> bool:
        """Until then, a GAN may hold a graph of the generator, whose weights must not change."""
        return self._step.made >= (self._stepping or self._parameters.keys())

    def rates(self) -> list[Any]:
        return self._step.rates()

    def end(self, batches: int) -> None:
        self._stepping |= self._step.made
        self.strides.end(batches)
        self.edits.end_step()
        self.whole_step_reason = self.whole_step_reason or self._step.whole_step_reason or self.edits.reason
        self.last_state = self.state
        self.state = after(self.state, LoopEvent.END_STEP)
        self._step.made.clear()
        self._step.tried.clear()
