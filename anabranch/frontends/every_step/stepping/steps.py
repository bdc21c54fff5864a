"""Scales the optimizers' steps for this worker's share of the examples, as in other jobs (`job/optimizer/`).

The merge takes a weighted mean, so each worker's update must estimate the script's whole progress. A worker that
trains a quarter of the batches therefore makes each of them count four times. With an accumulation of 4, it
multiplies the gradient by 4. Without one, it multiplies the rate by 4, which is its *stride*. With an accumulation of
2, it multiplies each by 2.
"""

from __future__ import annotations

from collections import deque
from contextlib import ExitStack
from dataclasses import replace
from statistics import fmean
from typing import Any

import torch

from anabranch.frontends.every_step.patches.loaders import TrackedBatch
from anabranch.frontends.every_step.tracking.registry import parameters_of
from anabranch.job.optimizer.response import OptimizerResponse
from anabranch.job.optimizer.scaling import Scaling
from anabranch.job.optimizer.step import WHOLE, BatchPart, OptimizerStep
from anabranch.job.optimizer.transient_signal import TransientSignal

NOISE_REST_STEPS = 32  # These loops have many short steps, for which sampling the gradients is a noticeable cost.
REMEMBERED_STEPS = 4  # The accumulation of the next step is estimated from so many.


class ScaledSteps:
    """A step begins with its first real backward pass, and ends once the optimizers have stepped.

    Attributes:
        has_begun: Whether `begin` was called for the current step.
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
        self.has_begun = False
        self._scalings = [Scaling(response or OptimizerResponse(), 1) for response in responses or ()]
        self._step = OptimizerStep(optimizers)
        noises = [scaling.noise for scaling in self._scalings]
        for noise in noises:
            noise.rest_steps = NOISE_REST_STEPS
            noise.transient = TransientSignal()
        self._step.install(stack, scales_clipping=scales_clipping, noises=noises)
        self._part = WHOLE
        self._accumulations: deque[int] = deque(maxlen=REMEMBERED_STEPS)  # the batches of the last steps
        self._dropped: list[tuple[torch.Tensor, torch.Tensor | None]] = []  # the gradients of a no-op step
        self._stepping: set[int] = set()  # the optimizers that have ever stepped
        known = set(map(id, synchronized))
        self._local: dict[int, list[torch.Tensor]] = {}  # the parameters of each optimizer that stay on this worker
        self._parameters: dict[int, list[torch.Tensor]] = {}
        for optimizer in optimizers:
            parameters = parameters_of(optimizer)
            self._local[id(optimizer)] = [one for one in parameters if id(one) not in known and not one.requires_grad]
            self._parameters[id(optimizer)] = parameters

    def knows(self, optimizer: Any) -> bool:
        return id(optimizer) in self._parameters

    def trains_further_parameters(self, optimizer: torch.optim.Optimizer) -> bool:
        """Whether the script has added, replaced or unfrozen some since the job began."""
        are_the_same = list(map(id, parameters_of(optimizer))) == list(map(id, self._parameters[id(optimizer)]))
        return not are_the_same or any(one.requires_grad for one in self._local[id(optimizer)])

    @property
    def accumulation(self) -> int:
        """The usual number of batches in a step."""
        return round(fmean(self._accumulations or [1]))

    @property
    def noise(self) -> float:
        """In the squared gradient of the script's step, the ratio of the rest to the part that limits a stride."""
        transients = [scaling.noise.transient for scaling in self._scalings]
        share = max((transient.share for transient in transients if transient is not None), default=1.0)
        return (1 / share - 1) * self._part.items / self._part.batch

    @property
    def _expected_batches(self) -> int:
        """The gradients are scaled before the step's length is known. An epoch's last step may be shorter."""
        return max(self._accumulations, default=1)

    def gradient_factor(self, share: float) -> float:
        """Return the factor on the loss of a batch, for a worker that trains this share of the batches."""
        return min(1 / share, self._expected_batches)

    def begin(self, batch: TrackedBatch) -> None:
        """Begin a real step. A late worker's rate has no warm-up, which would lose its share of the progress."""
        assert batch.share
        self.has_begun = True
        whole = batch.whole * self._expected_batches
        items = round(batch.size * max(1.0, batch.share * self._expected_batches))
        factors = []
        for scaling in self._scalings:
            scaling.batch = whole
            factors.append(scaling.next(items, 1.0, whole))
        self._part = BatchPart(items, whole, factors=factors)
        self._step.begin(self._part)

    def set_stride(self, optimizer: torch.optim.Optimizer, share: float, batches: int) -> None:
        """Call this before an optimizer's step, when the number of its batches is known."""
        if share == 1:
            return
        gradient_factor = min(1 / share, batches)
        gradients = [parameter.grad for parameter in parameters_of(optimizer) if parameter.grad is not None]
        if gradients and gradient_factor != self.gradient_factor(share):
            with torch.no_grad():
                torch._foreach_mul_(gradients, gradient_factor / self.gradient_factor(share))
        stride = 1 / share / gradient_factor
        factors = [replace(one, rate=stride * one.rate, stride=stride) for one in self._part.factors]
        self._step.set_factors(factors)

    def make_no_op(self, optimizer: torch.optim.Optimizer) -> None:
        """Keep the optimizer's next step from changing the weights or its state."""
        if not self.has_begun:
            self.has_begun = True
            self._step.begin()
        self._step.make_no_op()
        self._dropped = [(parameter, parameter.grad) for parameter in parameters_of(optimizer)]

    def after_step(self) -> None:
        """The script may read its gradients after a no-op step too."""
        for parameter, gradient in self._dropped:
            parameter.grad = gradient
        self._dropped = []

    def end_failed_step(self) -> None:
        """Count an optimizer's step that has raised an error as made. Call this where no step can be running."""
        if self._step.end_failed():
            self.after_step()

    @property
    def is_no_op(self) -> bool:
        return self._step.is_no_op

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
        self._accumulations.append(batches)
        self.has_begun = False
        self._step.made.clear()
        self._step.tried.clear()
