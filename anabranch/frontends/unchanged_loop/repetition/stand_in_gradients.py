"""The gradients that a script sees after a backward pass of another worker's batch."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable
from typing import Any

import torch


class StandInGradients:
    """Gives a script gradients to inspect after another worker's batch. No optimizer applies them.

    A gradient scaler refuses a step without gradients, and many scripts log their norm or adapt a limit to it. Each
    stand-in is therefore a constant tensor with the norm of that parameter's last real gradient.
    Call `after_real_pass` or else `vacancies` and `fill` for each pass, and `remove` before any real work.
    """

    def __init__(self, parameters: Iterable[torch.Tensor]) -> None:
        self._parameters = list(parameters)
        self._reached: dict[int, torch.Tensor] = {}  # The others must keep None, as they do alone.
        self._norms: dict[int, torch.Tensor] = {}  # of the gradients whose `_values` are outdated
        self._values: dict[int, torch.Tensor] = {}  # of every element of each stand-in
        self._filled: dict[int, tuple[torch.Tensor, bool]] = {}  # a parameter, and whether it had a gradient before

    @torch.no_grad()
    def after_real_pass(self) -> None:
        """This reads each gradient once, and does not wait for the device."""
        groups: dict[Any, dict[int, torch.Tensor]] = defaultdict(dict)
        for parameter in self._parameters:
            gradient = parameter.grad
            if gradient is not None and not gradient.is_sparse:
                self._reached[id(parameter)] = parameter
                groups[gradient.device, gradient.dtype][id(parameter)] = gradient
        for gradients in groups.values():
            self._norms.update(zip(gradients, torch._foreach_norm(list(gradients.values())), strict=True))

    def _update_values(self) -> None:
        groups: dict[Any, dict[int, torch.Tensor]] = defaultdict(dict)
        for key, norm in self._norms.items():
            groups[norm.device, norm.dtype][key] = norm
        for norms in groups.values():
            factors = [1 / math.sqrt(max(1, self._reached[key].numel())) for key in norms]
            values = torch.stack(torch._foreach_mul(list(norms.values()), factors))
            values = values.nan_to_num(0, 0, 0)  # A repeated overflow would lower the scale twice.
            self._values.update(zip(norms, values.unbind(), strict=True))
        self._norms.clear()

    def vacancies(self, *, are_cleared: bool) -> list[tuple[torch.Tensor, bool]]:
        """Return the parameters without a real gradient, and whether each has a tensor of zeros instead."""
        return [
            (parameter, parameter.grad is not None)
            for parameter in self._reached.values()
            if parameter.requires_grad and (are_cleared or parameter.grad is None)
        ]

    @torch.no_grad()
    def fill(self, vacancies: list[tuple[torch.Tensor, bool]], *, is_beside_real: bool) -> None:
        """Beside real gradients the stand-ins are zeros, which do not change how those are clipped."""
        if not vacancies:
            return
        gradients = []
        for parameter, had_gradient in vacancies:
            self._filled[id(parameter)] = (parameter, had_gradient)
            if parameter.grad is None:
                parameter.grad = torch.empty_like(parameter)
            gradients.append(parameter.grad)
        if is_beside_real:
            torch._foreach_zero_(gradients)
            return
        self._update_values()
        torch._foreach_copy_(gradients, [self._values[id(parameter)] for parameter, _ in vacancies])

    @torch.no_grad()
    def remove(self) -> None:
        """Take the stand-ins back, so that each gradient is zero or None again."""
        for parameter, had_gradient in self._filled.values():
            if not had_gradient:
                parameter.grad = None
            elif parameter.grad is not None:
                parameter.grad.zero_()
        self._filled.clear()
