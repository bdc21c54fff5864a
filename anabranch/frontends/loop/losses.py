"""Reads a loop's training loss from its backward passes, for the run's page and list of jobs."""

from __future__ import annotations

from contextlib import ExitStack
from functools import wraps
from typing import Any

import torch

from anabranch.workers.common.patching import replace


class LossRecorder:
    """Call `begin` before each step, and `total` after it."""

    def __init__(self, stack: ExitStack) -> None:
        self._losses: list[torch.Tensor] = []
        self._expected = 0
        self._factor = 1.0
        self._is_scaled = False  # The next backward pass is that of a loss that was noted before its scaling.
        backward = torch.autograd.backward
        scale = torch.amp.GradScaler.scale

        @wraps(backward)
        def noting_backward(tensors: Any, *args: Any, **named: Any) -> None:
            if not self._is_scaled:
                self._note(tensors)
            self._is_scaled = False
            backward(tensors, *args, **named)

        @wraps(scale)
        def noting_scale(scaler: Any, outputs: Any) -> Any:
            if not torch.compiler.is_compiling():
                self._note(outputs)
                self._is_scaled = True
            return scale(scaler, outputs)

        outside_graphs: Any = torch.compiler.disable  # A backward pass ends a compiled graph anyway.
        replace(stack, torch.autograd, "backward", outside_graphs(noting_backward, recursive=False))
        replace(stack, torch.amp.GradScaler, "scale", noting_scale)

    def _note(self, loss: Any) -> None:
        if len(self._losses) < self._expected and type(loss) is torch.Tensor and loss.numel() == 1:
            self._losses.append(loss.detach())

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
