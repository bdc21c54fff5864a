"""Sees torch rescale the gradients, when it clips them by their norm or removes a `GradScaler`'s scale."""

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
    # A script may have imported this function by name, so it is wrapped inside torch's decorator.
    cells: Any = getattr(torch.nn.utils.clip_grad.clip_grad_norm_, "__closure__", None) or ()
    if len(cells) == 1:
        stack.callback(setattr, cells[0], "cell_contents", cells[0].cell_contents)
        cells[0].cell_contents = watched(cells[0].cell_contents)
