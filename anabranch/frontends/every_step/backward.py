"""Sees the script's backward passes, and multiplies their losses by a factor. Torch has no global hook for them."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import wraps
from inspect import ismethod
from typing import Any

import torch
from torch._compile import _disable_dynamo

from anabranch.workers.common.patching import replace


def outside_graphs(function: Callable[..., Any], *, recursive: bool = True) -> Callable[..., Any]:
    """Like `torch.compiler.disable`, which would import the compiler into every process that imports torch."""

    @wraps(function)
    def plain_function(*args: Any, **named: Any) -> Any:  # Torch sets an attribute on it, which a method refuses.
        return function(*args, **named)

    return _disable_dynamo(plain_function if ismethod(function) else function, recursive)


def watch_backward(on_backward: Callable[[torch.Tensor], float], stack: ExitStack) -> None:
    """`on_backward` gets the loss as it was before a `GradScaler` scaled it, and returns the factor."""
    backward = torch.autograd.backward
    scale = torch.amp.GradScaler.scale
    unscaled: list[torch.Tensor] = []

    @outside_graphs
    def with_factor(tensors: Any) -> Any:
        losses = list(tensors) if isinstance(tensors, list | tuple) else [tensors]
        loss = unscaled.pop() if unscaled else next(iter(losses), None)
        if not isinstance(loss, torch.Tensor) or loss.numel() != 1:  # It passes on the gradient of an activation.
            return tensors
        factor = on_backward(loss.detach())
        if factor == 1:
            return tensors
        with torch.enable_grad():
            return [one * factor for one in losses]

    @wraps(backward)
    def noting_backward(tensors: Any, grad_tensors: Any = None, *args: Any, **named: Any) -> None:
        if torch._C._current_graph_task_id() == -1:  # Otherwise an activation checkpoint continues another pass.
            tensors = with_factor(tensors)
        backward(tensors, grad_tensors, *args, **named)

    @wraps(scale)
    def noting_scale(scaler: Any, outputs: Any) -> Any:
        if isinstance(outputs, torch.Tensor) and not torch.compiler.is_compiling():
            unscaled[:] = [outputs.detach()]
        return scale(scaler, outputs)

    replace(stack, torch.autograd, "backward", outside_graphs(noting_backward, recursive=False))
    replace(stack, torch.amp.GradScaler, "scale", noting_scale)
