"""Finds a script that computes gradients for another purpose than a step, such as the importance of each weight."""

from __future__ import annotations

import torch

from anabranch.frontends.unchanged_loop.evidence.obstacles import Evidence, Obstacle
from anabranch.frontends.unchanged_loop.patches.operations import unobserved

MAX_DROPPED = 6  # batches in a row. A script may drop a few, as when their losses are not finite.


class SteplessPasses:
    """Refuses repetitions once the script keeps clearing its gradients without a step, which no accumulation does."""

    def __init__(self, parameters: list[torch.Tensor], evidence: Evidence) -> None:
        self._parameters = parameters
        self._evidence = evidence
        self._watched: tuple[torch.Tensor, int] | None = None  # a parameter, and the version of its gradient
        self._dropped = 0

    def after_backward(self) -> None:
        watched = ((one, one.grad._version) for one in self._parameters if one.grad is not None)
        self._watched = next(watched, None)

    def before_batch(self, *, begins_step: bool) -> None:
        """Call this before the first backward pass of each batch."""
        self._dropped = self._dropped + 1 if not begins_step and self._is_cleared() else 0
        if self._dropped > MAX_DROPPED:
            self._evidence.refuse(Obstacle.KEPT_GRADIENTS)

    @unobserved()
    def _is_cleared(self) -> bool:
        """This waits for the device only if the script has written to the gradient."""
        if self._watched is None:
            return False
        parameter, version = self._watched
        gradient = parameter.grad
        return gradient is None or (gradient._version != version and not gradient.is_sparse and not gradient.any())
