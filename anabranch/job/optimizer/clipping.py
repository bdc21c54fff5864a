"""Raises the script's limit on the gradient norm for steps that train only a part of its batch.

A part's gradient has a larger norm than the batch's, so the same limit would shorten it more than alone.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import ExitStack
from functools import cache
from typing import Any

import torch
from torch.nn.utils import clip_grad

from anabranch.errors import UsageError
from anabranch.job.remedies import how_to_set
from anabranch.workers.common.torch_versions import has_torch

_limits: list[ClippingLimit] = []  # of the optimizers of running jobs


class ClippingLimit:
    """The factor on the limit with which an optimizer's gradients are clipped, until `stack` closes."""

    def __init__(self, optimizer: Any, stack: ExitStack) -> None:
        _wrap_torch()
        self.optimizer = optimizer
        self.factor = 1.0
        self.parameters: set[int] = set()
        device = next((parameter.device for group in optimizer.param_groups for parameter in group["params"]), "cpu")
        # Compiled code reads the factor as an input. Each new number would compile it again.
        self.tensor = torch.ones((), dtype=torch.float32, device=device)
        _limits.append(self)
        stack.callback(_limits.remove, self)

    def scale(self, factor: float) -> None:
        groups = [group["params"] for group in self.optimizer.param_groups]
        if sum(map(len, groups)) != len(self.parameters):
            self.parameters = {id(parameter) for group in groups for parameter in group}
        if factor != self.factor:
            self.factor = factor
            self.tensor.fill_(factor)


@cache
def _wrap_torch() -> None:
    """Wrap the function that `clip_grad_norm_` ends in, since a script may have imported that one by name already."""
    if not has_torch((2, 6)):
        _wrap_old_torch()
        return
    original = getattr(clip_grad, "_clip_grads_with_norm_", None)
    if original is None:
        raise UsageError(
            f"torch {torch.__version__} clips gradients in an unknown way: install torch 2.13, or "
            + how_to_set("job.scale_clipping", "false")
        )

    def clip(
        parameters: torch.Tensor | Iterable[torch.Tensor],
        max_norm: float,
        total_norm: torch.Tensor,
        *args: Any,
        **named: Any,
    ) -> Any:
        listed = _listed(parameters)
        limits = _limits_of(listed)
        if limits and torch.compiler.is_compiling():
            factors = [limit.tensor.to(total_norm.device, total_norm.dtype) for limit in limits]
            total_norm = total_norm / torch.stack(factors).min()
        elif limits:
            max_norm = max_norm * min(limit.factor for limit in limits)
        return original(listed, max_norm, total_norm, *args, **named)

    vars(clip_grad)["_clip_grads_with_norm_"] = clip
    vars(torch.nn.utils)["clip_grads_with_norm_"] = clip


def _wrap_old_torch() -> None:
    """Before torch 2.6, `clip_grad_norm_` is one function inside a decorator. Replace it within that decorator."""
    decorated: Any = clip_grad.clip_grad_norm_
    [cell] = decorated.__closure__
    original = cell.cell_contents

    def clip(parameters: torch.Tensor | Iterable[torch.Tensor], max_norm: float, *args: Any, **named: Any) -> Any:
        listed = _listed(parameters)
        factor = min((limit.factor for limit in _limits_of(listed)), default=1.0)
        return original(listed, max_norm * factor, *args, **named)

    # The original takes no tensor as its limit, so each new factor would compile it again.
    cell.cell_contents = torch.compiler.disable(clip)  # type: ignore[no-untyped-call]


def _listed(parameters: torch.Tensor | Iterable[torch.Tensor]) -> list[torch.Tensor]:
    if isinstance(parameters, torch.Tensor):
        return [parameters]
    return list(parameters)


def _limits_of(parameters: list[torch.Tensor]) -> list[ClippingLimit]:
    return [limit for limit in _limits if any(id(parameter) in limit.parameters for parameter in parameters)]
