"""Raises the script's limit on the gradient norm for steps that train only a part of its batch.

Alone, a hard example shares its batch with easy ones, and clipping shortens all of their gradients alike. In a small
part, the same limit shortens only the hard example's gradient. The model then learns too little from its mistakes,
and becomes overconfident. A part is therefore clipped only if its contribution to the batch's mean exceeds the limit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from functools import cache, wraps
from typing import Any

import torch
from torch.nn.utils import clip_grad

from anabranch.errors import UsageError
from anabranch.workers.job.rates import is_adam
from anabranch.workers.model.optimizer_copies import inner

_factors: dict[Any, Callable[[Any], float]] = {}  # by the optimizer of a running job


def limit_factor(optimizer: object, part: int, batch: int) -> float:
    """Return the factor on the limit. Adam divides a gradient's scale out; other optimizers may step further."""
    return max(1.0, batch / part) if part and is_adam(optimizer) else 1.0


def scale_limits(optimizers: Sequence[Any], factor: Callable[[Any], float], stack: ExitStack) -> None:
    """Until `stack` closes, multiply the limit by `factor(optimizer)` when an optimizer's gradients are clipped."""
    _wrap_torch()
    for optimizer in map(inner, optimizers):
        _factors[optimizer] = factor
        stack.callback(_factors.pop, optimizer, None)


@cache
def _wrap_torch() -> None:
    """Wrap the function that `clip_grad_norm_` ends in, since a script may have imported that one by name already."""
    if (original := getattr(clip_grad, "_clip_grads_with_norm_", None)) is None:
        raise UsageError(
            f"torch {torch.__version__} clips gradients in an unknown way: install torch 2.13, or start the host "
            "with --set job.scale_clipping=false"
        )
    outside_graphs: Any = torch.compiler.disable
    factor_for = outside_graphs(_factor_for)

    @wraps(original)
    def clip(parameters: torch.Tensor | Iterable[torch.Tensor], max_norm: float, *args: Any, **named: Any) -> Any:
        listed = [parameters] if isinstance(parameters, torch.Tensor) else list(parameters)
        return original(listed, max_norm * factor_for(listed) if _factors else max_norm, *args, **named)

    vars(clip_grad)["_clip_grads_with_norm_"] = vars(torch.nn.utils)["clip_grads_with_norm_"] = clip


def _factor_for(parameters: Sequence[torch.Tensor]) -> float:
    """Return the smallest factor among the optimizers of these parameters, and 1 if no job trains them."""
    clipped = set(map(id, parameters))

    def trains_some(optimizer: Any) -> bool:
        return any(id(parameter) in clipped for group in optimizer.param_groups for parameter in group["params"])

    return min((factor(one) for one, factor in list(_factors.items()) if trains_some(one)), default=1.0)
