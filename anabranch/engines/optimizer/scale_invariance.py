"""Finds out whether the loss depends on the size of a model's weights, or only on their direction.

A normalization such as BatchNorm removes the size of the weights before it. Their gradient is then orthogonal to
them, so a step that is too long enlarges them, which shortens the next steps. SGD therefore tolerates a far higher
rate in such a model than in others.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable

import torch

from anabranch.engines.optimizer.rates import LONG_MOMENTUM
from anabranch.workers.model.devices import deferred_download

TRIALS = 4  # A tensor counts only if its gradient was orthogonal to it in so many successive trials.
TRIAL_STEPS = 4  # between two trials, until there are so many
REPEAT_STEPS = 64  # between later ones
MAX_COSINE = 0.1  # relative to the typical cosine of two random vectors. Rounding to bfloat16 gives about 0.01.
MIN_SHARE = 0.8  # of the trained elements. A model's last layer is never normalized.
MAX_ELEMENTS = 2**31 - 1  # in a dot product of BLAS


class ScaleInvariance:
    """Detects a loss that ignores the scale of the weights, as with BatchNorm. It never waits for a running step.

    Attributes:
        holds: Whether the optimizer is SGD, and most of its weights were shown to be scale-invariant.
    """

    def __init__(self) -> None:
        self.holds = False
        self._steps_to_trial = 0
        self._pending: tuple[Callable[[], torch.Tensor], list[torch.Tensor], int] | None = None
        self._orthogonal: deque[set[int]] = deque(maxlen=TRIALS)  # the ids of such parameters in each trial
        self._invariant: set[int] = set()

    def unprotected(self, optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
        """List the other parameters of a scale-invariant model, or none if any of them cannot be observed."""
        if not self.holds:
            return []
        parameters = (one for group in optimizer.param_groups for one in group["params"])
        others = [one for one in parameters if id(one) not in self._invariant and one.grad is not None]
        if all(_has_plain_gradient(one) and one.device == others[0].device for one in others):
            return others
        return []

    @torch.no_grad()
    def observe(self, optimizer: torch.optim.Optimizer) -> None:
        """Call this before each of the optimizer's steps."""
        groups = optimizer.param_groups
        # Only SGD was measured. A long momentum delays the weights' answer to a step that is too long.
        if not isinstance(optimizer, torch.optim.SGD) or any(group["momentum"] > LONG_MOMENTUM for group in groups):
            self.holds = False
            return
        if self._pending is not None:
            download, tried, elements = self._pending
            self._pending = None
            self._judge(tried, download().tolist(), elements)
        if self._steps_to_trial <= 0:
            self._begin_trial([one for group in groups for one in group["params"] if one.grad is not None])
            self._steps_to_trial = TRIAL_STEPS if len(self._orthogonal) < TRIALS - 1 else REPEAT_STEPS
        self._steps_to_trial -= 1

    def _begin_trial(self, trained: list[torch.Tensor]) -> None:
        tried = [one for one in trained if _can_try(one) and one.device == trained[0].device]
        if tried:
            cosines = torch.stack([_cosine(parameter) for parameter in tried])
            self._pending = deferred_download(cosines), tried, sum(parameter.numel() for parameter in trained)

    def _judge(self, tried: list[torch.Tensor], cosines: list[float], elements: int) -> None:
        if not any(map(math.isfinite, cosines)):  # The gradients have overflowed, or are all zero.
            return
        pairs = zip(tried, cosines, strict=True)
        self._orthogonal.append({id(one) for one, cosine in pairs if abs(cosine) < MAX_COSINE / one.numel() ** 0.5})
        self._invariant = set.intersection(*self._orthogonal)
        invariant = sum(parameter.numel() for parameter in tried if id(parameter) in self._invariant)
        self.holds = len(self._orthogonal) == TRIALS and invariant >= MIN_SHARE * elements


def _has_plain_gradient(parameter: torch.Tensor) -> bool:
    """The products of a sharded tensor would need the other ranks."""
    gradient = parameter.grad
    if type(gradient) is not torch.Tensor or gradient.layout != torch.strided or gradient.dtype != parameter.dtype:
        return False
    return parameter.is_floating_point()


def _can_try(parameter: torch.Tensor) -> bool:
    return _has_plain_gradient(parameter) and parameter.ndim > 1 and 0 < parameter.numel() < MAX_ELEMENTS


def _cosine(parameter: torch.Tensor) -> torch.Tensor:
    """Return NaN if the weights or their gradient are zero."""
    gradient = parameter.grad
    assert gradient is not None
    # The device may have no room for a copy. In this order, even a channels-last tensor is flattened without one.
    order = sorted(range(parameter.ndim), key=parameter.stride, reverse=True)
    product = torch.dot(parameter.permute(order).flatten(), gradient.permute(order).flatten())
    cosine: torch.Tensor = product.float() / parameter.norm().float() / gradient.norm().float()
    return cosine
