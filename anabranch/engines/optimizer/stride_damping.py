"""Shortens the stride of single tensors whose steps mostly cancel each other.

In a scale-invariant model, a long stride harms only through the tensors that no normalization protects, such as the
last layer. If such a tensor just fluctuates around its best value, longer steps add noise and no progress. If it is
still on its way, as a new head at a low rate is, it needs the whole stride.

The *persistence* ‖Σ g‖² / Σ ‖g‖² of successive gradients tells these apart. It is 1 for pure noise, higher if the
gradients agree, and near 0 if each step is soon undone.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import torch

from anabranch.workers.model.devices import deferred_download

WINDOW_STEPS = 32
FREE_PERSISTENCE = 0.5  # From here on, a tensor gets the whole stride.
SAMPLED_ELEMENTS = 1 << 14  # Of a larger tensor, only some rows are summed, because the device may have no room.


class StrideDamping:
    """Reduces the learning-rate multiplier (stride) of single tensors whose steps mostly cancel each other.

    Call `before_step` and `after_step` around each real step. Neither waits for that step on a device.
    """

    def __init__(self) -> None:
        self._persistence: dict[int, float] = {}  # by the parameter's id
        self._window: _GradientSampleWindow | None = None
        self._pending: tuple[list[int], Callable[[], torch.Tensor]] | None = None
        self._damped: list[torch.Tensor] = []
        self._before: list[torch.Tensor] = []
        self._undone_shares: list[float] = []

    @property
    def is_measured(self) -> bool:
        return bool(self._persistence)

    @torch.no_grad()
    def before_step(self, parameters: Sequence[torch.Tensor], stride: float) -> None:
        """The `parameters` are the unprotected ones. They have dense gradients on one device."""
        self._observe(parameters)
        self._damped = []
        self._undone_shares = []
        for parameter in parameters:
            persistence = self._persistence.get(id(parameter), FREE_PERSISTENCE)
            kept_share = max(1 / stride, persistence / FREE_PERSISTENCE)
            if kept_share < 1:
                self._damped.append(parameter)
                self._undone_shares.append(1 - kept_share)
        self._before = list(torch._foreach_mul(self._damped, 1.0)) if self._damped else []

    @torch.no_grad()
    def after_step(self) -> None:
        """Undo a share of the step. That equals a lower rate, and leaves the gradients and the momentum alone."""
        if self._before:
            torch._foreach_sub_(self._before, self._damped)
            torch._foreach_mul_(self._before, self._undone_shares)
            torch._foreach_add_(self._damped, self._before)
        self.forget_step()

    def forget_step(self) -> None:
        """A step that has raised an error must not be undone later, when the weights may be merged ones."""
        self._before = []

    def _observe(self, parameters: Sequence[torch.Tensor]) -> None:
        if self._pending is not None:
            keys, download = self._pending
            self._pending = None
            for key, persistence in zip(keys, download().tolist(), strict=True):
                if math.isfinite(persistence):  # Otherwise a gradient has overflowed, or all were zero.
                    self._persistence[key] = persistence
        if not parameters:
            return
        keys = list(map(id, parameters))
        samples = [_sample(parameter) for parameter in parameters]
        if self._window is None or self._window.keys != keys:
            self._window = _GradientSampleWindow(keys, samples)
        self._window.add(samples)
        if self._window.steps == WINDOW_STEPS:
            self._pending = keys, deferred_download(self._window.persistence())
            self._window = None


class _GradientSampleWindow:
    def __init__(self, keys: list[int], samples: list[torch.Tensor]) -> None:
        self.keys = keys
        self.steps = 0
        self._sums = [torch.zeros_like(sample) for sample in samples]
        self._squares = torch.zeros(len(samples), device=samples[0].device)

    def add(self, samples: list[torch.Tensor]) -> None:
        self.steps += 1
        torch._foreach_add_(self._sums, samples)
        self._squares += _squared_norms(samples)

    def persistence(self) -> torch.Tensor:
        return _squared_norms(self._sums) / self._squares


def _sample(parameter: torch.Tensor) -> torch.Tensor:
    gradient = parameter.grad
    assert gradient is not None
    if gradient.numel() <= SAMPLED_ELEMENTS:
        return gradient
    return gradient[:: math.ceil(gradient.numel() / SAMPLED_ELEMENTS)].contiguous()


def _squared_norms(tensors: list[torch.Tensor]) -> torch.Tensor:
    return torch.stack(torch._foreach_norm(tensors)).float().square()
