"""Follows an optimizer that accumulates gradients while another one steps.

Suppose that a GAN's critic steps in every batch, and its generator in every second one, with the gradients of both.
A worker that has trained only the first of these batches must then make the generator's step in the second.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

import torch

from anabranch.frontends.unchanged_loop.states import TrackedBatch
from anabranch.frontends.unchanged_loop.tracking.registry import parameters_of

SAMPLED_PARAMETERS = 4


@dataclass
class _Gradients:
    """The batches that have contributed to an optimizer's accumulated gradients."""

    sampled: list[torch.Tensor]
    state: list[tuple[int, int] | None] = field(default_factory=list)  # after the last backward pass
    trained: list[TrackedBatch] = field(default_factory=list)  # the real batches that have added to them
    batches: list[TrackedBatch] = field(default_factory=list)  # all batches since the optimizer's last step
    accumulates: bool = False

    def has_changed(self) -> bool:
        """Return whether anything has written or replaced the gradients since the last call."""
        gradients = [parameter.grad for parameter in self.sampled]
        before = self.state
        self.state = [None if gradient is None else (id(gradient), gradient._version) for gradient in gradients]
        return self.state != before


class SlowerOptimizers:
    """Follows the optimizers that accumulate gradients while another one steps, as in a GAN.

    Call `before_backward` and `after_backward` around each pass, and `batches_of` before each optimizer's step.
    """

    def __init__(self, optimizers: Iterable[torch.optim.Optimizer]) -> None:
        self._gradients: dict[int, _Gradients] = {}
        optimizers = list(optimizers)
        for optimizer in optimizers if len(optimizers) > 1 else ():
            parameters = parameters_of(optimizer)
            spacing = max(1, len(parameters) // SAMPLED_PARAMETERS)
            self._gradients[id(optimizer)] = _Gradients(parameters[::spacing])

    def before_backward(self) -> None:
        for gradients in self._gradients.values():
            if gradients.has_changed():  # The script has cleared them.
                gradients.trained.clear()

    def after_backward(self, batch: TrackedBatch) -> None:
        for gradients in self._gradients.values():
            if gradients.has_changed() and batch.is_own:
                gradients.trained[1:] = [batch]  # Only the first and the last matter.
            if not gradients.batches or gradients.batches[-1] is not batch:
                gradients.batches.append(batch)

    def batches_of(self, optimizer: torch.optim.Optimizer, step_batches: list[TrackedBatch]) -> list[TrackedBatch]:
        """Return the batches whose gradients its step applies. Usually these are the current `step_batches`."""
        gradients = self._gradients.get(id(optimizer))
        if gradients is None:
            return step_batches
        batches = gradients.batches
        if gradients.trained and not any(gradients.trained[0] is batch for batch in step_batches):
            gradients.accumulates = True
        gradients.trained = []
        gradients.batches = []
        if gradients.accumulates and batches:
            return batches
        return step_batches
