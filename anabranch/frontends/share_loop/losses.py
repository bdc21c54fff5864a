"""Reads a loop's training loss from its backward passes, for the run's page and list of jobs."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack

import torch

from anabranch.frontends.unchanged_loop.patches.backward import BackwardPass, watch_passes


class LossRecorder:
    """Call `begin` before each step, and `total` after it."""

    def __init__(self, after_pass: Callable[[], None], stack: ExitStack) -> None:
        self._after_pass = after_pass
        self._losses: list[torch.Tensor] = []
        self._expected = 0
        self._factor = 1.0
        watch_passes(self, stack)

    def before_backward(self, backward: BackwardPass) -> float:
        if len(self._losses) < self._expected and len(backward.roots) == 1 and type(backward.loss) is torch.Tensor:
            self._losses.append(backward.loss)
        return 1.0

    def after_backward(self, backward: BackwardPass) -> None:
        self._after_pass()

    def begin(self, micro_batches: int, factor: float) -> None:
        """Further backward passes, such as the second one of SAM, are ignored."""
        self._losses = []
        self._expected = micro_batches
        self._factor = factor

    def total(self) -> torch.Tensor | None:
        """Return the step's loss, without waiting for its device."""
        losses = self._losses
        if not losses:
            return None
        if len(losses) == 1 and self._factor == 1:
            return losses[0]
        return torch.stack([loss.to(losses[0]).view(()) for loss in losses]).sum() * self._factor
