"""Lets a loop that accumulates a fixed number of micro-batches make a step with fewer."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from itertools import islice
from typing import Any

import torch

from anabranch.errors import UsageError
from anabranch.workers.model.tensors import local

WATCHED_PARAMETERS = 16  # parameters whose gradients show that a backward pass has run


def _gradient_state(optimizers: Sequence[Any]) -> Any:
    """Return the state behind `accelerator.accumulate`, or None if Accelerate has prepared no optimizer."""
    return next((optimizer.gradient_state for optimizer in optimizers if hasattr(optimizer, "gradient_state")), None)


def accelerate_steps(optimizers: Sequence[Any]) -> int:
    """Return how many micro-batches Accelerate accumulates for these optimizers, which is 1 without it."""
    state = _gradient_state(optimizers)
    if state is None:
        return 1
    return int(state.num_steps)


def check_accelerate(optimizers: Sequence[Any], accumulation: int) -> None:
    """Refuse an Accelerator whose accumulation differs from the job's, or continues across epochs."""
    steps = accelerate_steps(optimizers)
    if steps == 1:
        return
    if steps != accumulation:
        raise UsageError(f"accumulation = {accumulation}, but the Accelerator accumulates {steps}: omit the argument")
    if not _gradient_state(optimizers).sync_with_dataloader:
        raise UsageError("sync_with_dataloader = False: a job's steps end with each epoch, so keep the default")


class AccelerateLoader:
    """A stand-in for Accelerate's loader during a step, since Accelerate ends its accumulation at a loader's end."""

    end_of_dataloader = False
    remainder = -1

    def __init__(self, optimizers: Sequence[Any], stack: ExitStack) -> None:
        state = _gradient_state(optimizers)
        if state is not None:
            state._add_dataloader(self)
            stack.callback(state._remove_dataloader, self)


class GradientWatch:
    """Watches the gradients, to tell a loop that is still accumulating from one that has skipped a batch."""

    def __init__(self, parameters: Iterable[torch.Tensor]) -> None:
        self._parameters = list(
            islice((parameter for parameter in parameters if parameter.requires_grad), WATCHED_PARAMETERS)
        )
        self._before = self._versions()

    def _versions(self) -> list[tuple[int, int] | None]:
        return [
            None if parameter.grad is None else (id(parameter.grad), parameter.grad._version)
            for parameter in self._parameters
        ]

    def have_grown(self) -> bool:
        """Whether the gradients were written meanwhile, and are now finite and not zero."""
        if self._versions() == self._before:
            return False
        norm = sum(
            float(local(parameter.grad).float().norm())
            for parameter in self._parameters
            if parameter.grad is not None
        )
        return 0 < norm < float("inf")
