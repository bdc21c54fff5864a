"""Scales an optimizer's learning rates and momentum for single steps."""

from __future__ import annotations

from typing import Any

import torch

from anabranch.engines.optimizer.fixed_scaling import is_adam
from anabranch.engines.optimizer.prodigy import is_prodigy

LONG_MOMENTUM = 0.95  # Above this, the lag of SGD harms more than a lower momentum does.


class ScaledRates:
    """Temporarily scales one optimizer's learning rate or another setting, and restores it exactly."""

    def __init__(self, key: str = "lr") -> None:
        self._key = key
        self._numbers: list[tuple[dict[str, Any], Any, Any]] = []  # group, the script's rate, the scaled rate
        self._tensors: dict[torch.Tensor, torch.Tensor] = {}  # the script's value of each rate

    def scale(self, optimizer: Any, factor: float) -> None:
        self.restore()
        if factor != 1:
            for group in optimizer.param_groups:
                rate = group.get(self._key)
                if isinstance(rate, torch.Tensor):
                    if rate not in self._tensors:  # Groups may share it. A compiled step relies on its address.
                        self._tensors[rate] = rate.detach().clone()
                        rate.detach().mul_(factor)
                elif rate is not None:
                    group[self._key] = rate * factor
                    self._numbers.append((group, rate, group[self._key]))

    def restore(self) -> None:
        for group, rate, scaled in self._numbers:
            if group[self._key] is scaled:  # Otherwise the optimizer has set a rate of its own.
                group[self._key] = rate
        for rate, value in self._tensors.items():
            rate.detach().copy_(value)
        self._numbers.clear()
        self._tensors.clear()


class ShortenedMomentum:
    """Lets the momentum of Adam fade as fast per step of the job as it does alone, and restores it exactly.

    With β₁ = 0.9, the momentum trails the gradient by ten steps. If each step stands for two, that would be twenty.
    SGD keeps a usual momentum, because a smaller one lowers the highest rate at which it is stable.
    """

    def __init__(self) -> None:
        self._changes: list[tuple[dict[str, Any], str, Any, Any]] = []  # group, key, the script's value, the new one

    def shorten(self, optimizer: Any, stride: float) -> None:
        self.restore()
        if stride == 1:
            return
        for group in optimizer.param_groups:
            betas = group.get("betas", [None])
            if is_adam(optimizer) and isinstance(betas[0], float):
                self._change(group, "betas", (betas[0] ** stride, *betas[1:]))
            elif is_prodigy(optimizer):  # It has no bias correction by default, so β₂ acts as a schedule.
                self._change(group, "betas", (betas[0] ** stride, betas[1] ** stride))
            elif isinstance(optimizer, torch.optim.SGD):
                self._shorten_sum(group, stride)

    def _shorten_sum(self, group: dict[str, Any], stride: float) -> None:
        """SGD's momentum is a sum and not a mean, so the rate makes up for its fewer terms."""
        momentum = group["momentum"]
        if isinstance(group["lr"], float) and LONG_MOMENTUM < momentum < 1:
            shortened = max(LONG_MOMENTUM, momentum**stride)
            self._change(group, "momentum", shortened)
            self._change(group, "lr", group["lr"] * (1 - shortened) / (1 - momentum))

    def _change(self, group: dict[str, Any], key: str, value: Any) -> None:
        self._changes.append((group, key, group[key], value))
        group[key] = value

    def restore(self) -> None:
        for group, key, own, changed in self._changes:
            if group[key] is changed:
                group[key] = own
        self._changes.clear()
