"""Sees torch rescale the gradients, when it clips them or removes a `GradScaler`'s scale."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import wraps
from typing import Any

import torch

from anabranch.workers.common.patching import replace


def watch_rescaling(before: Callable[[], None], after: Callable[[], None], stack: ExitStack) -> None:
    """Call `before` and `after` around each rescaling until `stack` closes. Install the job's clipping first."""

    def watched(function: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(function)
        def rescale(*args: Any, **named: Any) -> Any:
            if torch.compiler.is_compiling():
                return function(*args, **named)
            before()
            result = function(*args, **named)
            after()
            return result

        return rescale

    for owner, name in ((torch.amp.GradScaler, "unscale_"), (torch.nn.utils, "clip_grads_with_norm_")):
        if hasattr(owner, name):
            replace(stack, owner, name, watched(getattr(owner, name)))
    _wrap_inside_decorator(torch.nn.utils.clip_grad.clip_grad_norm_, watched, stack)
    _wrap_inside_decorator(torch.nn.utils.clip_grad.clip_grad_value_, watched, stack)


def watch_total_norms(choose: Callable[[list[torch.Tensor]], list[torch.Tensor]], stack: ExitStack) -> None:
    """Let `choose` replace the tensors whose norm `get_total_norm` returns. Accelerate clips by that function."""

    def watched(function: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(function)
        def total_norm(tensors: Any, *args: Any, **named: Any) -> Any:
            if not torch.compiler.is_compiling():
                tensors = choose([tensors] if isinstance(tensors, torch.Tensor) else list(tensors))
            return function(tensors, *args, **named)

        return total_norm

    _wrap_inside_decorator(torch.nn.utils.get_total_norm, watched, stack)


def _wrap_inside_decorator(function: Any, wrap: Callable[[Any], Any], stack: ExitStack) -> None:
    """Wrap what torch's decorator calls, since a script may have imported the decorated function by name."""
    cells: Any = getattr(function, "__closure__", None) or ()
    if len(cells) == 1:
        stack.callback(setattr, cells[0], "cell_contents", cells[0].cell_contents)
        cells[0].cell_contents = wrap(cells[0].cell_contents)


def watch_scaled_steps(before: Callable[[], None], stack: ExitStack) -> None:
    """Call `before` each step of an enabled `GradScaler`, which finds a fused optimizer's overflows by itself."""
    scaled_step = torch.amp.GradScaler.step
    # A script's next job begins within this call, and would include the old optimizer if `before` kept that alive.
    watchers = [before]
    stack.callback(watchers.clear)

    @wraps(scaled_step)
    def step(scaler: Any, *args: Any, **named: Any) -> Any:
        if watchers and scaler.is_enabled():
            watchers[0]()
        return scaled_step(scaler, *args, **named)

    replace(stack, torch.amp.GradScaler, "step", step)
