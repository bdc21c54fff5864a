"""Scales the optimizers' steps for a slice, as in other jobs (`job/optimizer/`)."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

import torch

from anabranch.frontends.every_step.loaders import SlicedBatch
from anabranch.frontends.every_step.registry import parameters_of
from anabranch.job.optimizer.response import OptimizerResponse
from anabranch.job.optimizer.scaling import Scaling
from anabranch.job.optimizer.step import BatchPart, OptimizerStep

NOISE_REST_STEPS = 32  # These loops have many short steps, for which sampling the gradients is a noticeable cost.


class SlicedSteps:
    """A step begins with its first backward pass, and ends once the optimizers have stepped.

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
        self._step.install(stack, scales_clipping=scales_clipping, noises=noises)
        self._accumulation = 1  # the batches of the last step
        self._stepping: set[int] = set()  # the optimizers that have ever stepped
        known = set(map(id, synchronized))
        self._local: dict[int, list[torch.Tensor]] = {}  # the parameters of each optimizer that stay on this worker
        self._counts: dict[int, int] = {}
        for optimizer in optimizers:
            parameters = parameters_of(optimizer)
            self._local[id(optimizer)] = [one for one in parameters if id(one) not in known and not one.requires_grad]
            self._counts[id(optimizer)] = len(parameters)

    def knows(self, optimizer: Any) -> bool:
        return id(optimizer) in self._counts

    def trains_further_parameters(self, optimizer: torch.optim.Optimizer) -> bool:
        """Whether the script has added or unfrozen some since the job began."""
        count = sum(len(group["params"]) for group in optimizer.param_groups)
        return count != self._counts[id(optimizer)] or any(one.requires_grad for one in self._local[id(optimizer)])

    def begin(self, batch: SlicedBatch, rate: float) -> None:
        """The limit for clipping is needed before the accumulation is known, so that of the last step applies."""
        self.has_begun = True
        items = batch.size * self._accumulation
        whole = batch.whole * self._accumulation
        if batch.is_void:
            self._step.begin()
            self._step.void()
            return
        factors = []
        for scaling in self._scalings:
            scaling.batch = whole
            factors.append(scaling.next(items, 1.0, whole))
        self._step.begin(BatchPart(items, whole, rate, factors))

    def void(self) -> None:
        self._step.void()

    @property
    def is_void(self) -> bool:
        return self._step.is_void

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
        return self._step.made >= (self._stepping or self._counts.keys())

    def rates(self) -> list[Any]:
        return self._step.rates()

    def end(self, batches: int) -> None:
        self._stepping |= self._step.made
        self._accumulation = batches or self._accumulation
        self.has_begun = False
        self._step.made.clear()
        self._step.tried.clear()
