"""Lets torch's functions clip a worker's part of a step as they would clip the script's whole step.

Clipping a small part by its own norm would take weight from the rare and the difficult examples. So the functions get
the estimate of `step_norm.py` instead. A job with fixed factors only raises the limit.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from contextlib import ExitStack
from functools import cache
from typing import Any

import torch
from torch.nn.utils import clip_grad

from anabranch.engines.optimizer.step_norm import StepNorm
from anabranch.engines.remedies import how_to_set
from anabranch.errors import UsageError

Parameters = torch.Tensor | Iterable[torch.Tensor]

MAX_ESTIMATES = 2048  # A script may clip each tensor by itself, or another selection in each step.

_clippings: list[PartClipping] = []  # of the optimizers of running jobs


class PartClipping:
    """Clips one optimizer's gradients on a part of a batch as on the whole batch, until `stack` closes.

    Attributes:
        factor: The usual ratio of a part's norm to a whole step's.
        share: The current part's share of the batch, or 1 if its norm is only divided by `factor`.
        whole_step_reason: How the script clips, if a part cannot be corrected for that.
    """

    def __init__(self, optimizer: Any, stack: ExitStack) -> None:
        _wrap_torch()
        self.optimizer = optimizer
        self.factor = 1.0
        self.share = 1.0
        self.whole_step_reason = ""
        self.parameters: set[int] = set()
        device = next((parameter.device for group in optimizer.param_groups for parameter in group["params"]), "cpu")
        # Compiled code reads the factor as an input. Each new number would compile it again.
        self.tensor = torch.ones((), dtype=torch.float32, device=device)
        self._calls: Counter[int] = Counter()  # in the current step, by the id of the first parameter
        self._norms: dict[tuple[int, int], StepNorm] = {}  # by that id and the number of the call
        _clippings.append(self)
        stack.callback(_clippings.remove, self)

    def begin(self, factor: float, share: float) -> None:
        """Begin a step that trains this `share` of the batch, and whose clipping limit is raised by `factor`."""
        groups = [group["params"] for group in self.optimizer.param_groups]
        if sum(map(len, groups)) != len(self.parameters) or len(self._norms) > MAX_ESTIMATES:
            self.parameters = {id(parameter) for group in groups for parameter in group}
            self._norms.clear()
        if factor != self.factor:
            self.factor = factor
            self.tensor.fill_(factor)
        self.share = share
        self._calls.clear()

    @torch.no_grad()
    def step_norm(self, parameters: list[torch.Tensor], norm: torch.Tensor) -> torch.Tensor:
        """Return the norm that a whole step's gradient would have, given that of the current part."""
        first = id(parameters[0])
        self._calls[first] += 1
        key = first, self._calls[first]
        if key not in self._norms:
            self._norms[key] = StepNorm(parameters)
        sharded: Any = norm if hasattr(norm, "full_tensor") else None
        if sharded is None:
            return self._norms[key].estimate(norm.float(), self.share, self.factor).to(norm.dtype)
        estimate = self._norms[key].estimate(sharded.full_tensor().float(), self.share, self.factor)
        torch.distributed.broadcast(estimate, 0)  # Each rank has sampled its own shards.
        replicated: torch.Tensor = type(sharded).from_local(estimate.to(norm.dtype), sharded.device_mesh)
        return replicated


@cache
def _wrap_torch() -> None:
    """Wrap torch's functions from within, since a script may have imported them by name already."""
    _wrap_clipping_by_value()
    _wrap_clipping_by_norm()
    _wrap_clipping_with_norm()


def _inside_decorator(name: str) -> Any:
    """Return the cell in which torch's decorator keeps the function of this name."""
    cells: Any = getattr(getattr(clip_grad, name, None), "__closure__", None) or ()
    if len(cells) != 1:
        raise UsageError(
            f"torch {torch.__version__} clips gradients in an unknown way: install torch 2.16, or "
            + how_to_set("job.scale_clipping", "false")
        )
    return cells[0]


def _wrap_clipping_by_value() -> None:
    cell = _inside_decorator("clip_grad_value_")
    original = cell.cell_contents

    def clip(parameters: Parameters, *args: Any, **named: Any) -> Any:
        listed = _listed(parameters)
        for clipping in _clippings_of(listed):
            clipping.whole_step_reason = "the script clips its gradients by value"
        return original(listed, *args, **named)

    cell.cell_contents = clip


def _wrap_clipping_by_norm() -> None:
    """The script also gets the step's norm, since it may log that or skip a step by it."""
    cell = _inside_decorator("clip_grad_norm_")
    original = cell.cell_contents

    def clip(parameters: Parameters, max_norm: float, *args: Any, **named: Any) -> Any:
        listed = _listed(parameters)
        if not _clippings_of(listed):
            return original(listed, max_norm, *args, **named)
        norm = torch.nn.utils.get_total_norm(_gradients(listed), *args, **named)
        norm, divisor = _norm_and_divisor(listed, norm)
        clip_grad._clip_grads_with_norm_(listed, max_norm, divisor, named.get("foreach"))
        return norm

    cell.cell_contents = clip


def _wrap_clipping_with_norm() -> None:
    original = torch.nn.utils.clip_grads_with_norm_

    def clip(parameters: Parameters, max_norm: float, total_norm: torch.Tensor, *args: Any, **named: Any) -> Any:
        listed = _listed(parameters)
        _, divisor = _norm_and_divisor(listed, total_norm)
        return original(listed, max_norm, divisor, *args, **named)

    vars(torch.nn.utils)["clip_grads_with_norm_"] = clip


def _norm_and_divisor(parameters: list[torch.Tensor], norm: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the norm for the script, and the one to compare with its limit."""
    clippings = _clippings_of(parameters)
    if not clippings:
        return norm, norm
    if torch.compiler.is_compiling():
        clippings[0].whole_step_reason = "the script clips its gradients in compiled code"
        factors = [clipping.tensor.to(norm.device, norm.dtype) for clipping in clippings]
        return norm, norm / torch.stack(factors).min()
    if clippings[0].share < 1 and any(parameter.grad is not None for parameter in parameters):
        # The examination of a loop would blame the script for combining the gradients of several steps.
        with torch._C.DisableTorchFunction():
            norm = clippings[0].step_norm(parameters, norm)
        return norm, norm
    factor = min(clipping.factor for clipping in clippings)
    return norm, norm if factor == 1 else norm / factor


def _listed(parameters: Parameters) -> list[torch.Tensor]:
    if isinstance(parameters, torch.Tensor):
        return [parameters]
    return list(parameters)


def _gradients(parameters: list[torch.Tensor]) -> list[torch.Tensor]:
    return [parameter.grad for parameter in parameters if parameter.grad is not None]


def _clippings_of(parameters: list[torch.Tensor]) -> list[PartClipping]:
    return [one for one in _clippings if any(id(parameter) in one.parameters for parameter in parameters)]
