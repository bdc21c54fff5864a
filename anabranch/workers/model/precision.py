"""Chooses a device's compute precision, and keeps float16 gradients in range. CUDA, MPS and XPU are untested."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import cache

import torch

log = logging.getLogger("anabranch.worker")

DTYPES = ("auto", "float32", "bfloat16", "float16")
_LARGEST_SCALE = 2.0**16
_GROW_AFTER_STEPS = 200


@cache
def compute_dtype(wish: str, device: torch.device) -> torch.dtype:
    """Resolve one of `DTYPES`. `auto` is float32 on a CPU, bfloat16 where it is native, and float16 elsewhere."""
    if wish != "auto":
        named: torch.dtype = getattr(torch, wish)
        return named
    if device.type == "cpu":
        return torch.float32
    if _has_bfloat16(device):
        return torch.bfloat16
    return torch.float16


def _has_bfloat16(device: torch.device) -> bool:
    if device.type == "cuda":  # `is_bf16_supported` looks at the current device only, and counts slow emulation.
        return torch.cuda.get_device_capability(device)[0] >= 8
    return device.type != "mps" or bool(torch.backends.mps.is_macos_or_newer(14, 0))


class LossScale:
    """Dynamic loss scaling. A step that overflows is repeated, whereas torch's `GradScaler` would drop its data."""

    def __init__(self) -> None:
        self._scale = _LARGEST_SCALE
        self._steps = 0
        self._warned = False

    def backward(self, model: torch.nn.Module, scaled: Callable[[float], torch.Tensor]) -> torch.Tensor:
        """Leave unscaled gradients in `model`. `scaled(factor)` backpropagates factor × loss and returns the loss."""
        while True:
            loss = scaled(self._scale)
            gradients = [p.grad.div_(self._scale) for p in model.parameters() if p.grad is not None]
            if _has_finite_norm(gradients):
                break
            if self._scale <= 1 or not loss.isfinite():
                self._warn()
                return loss  # The session recovers as it does from any other divergence.
            model.zero_grad(set_to_none=True)
            self._scale /= 2
        self._steps += 1
        if self._steps % _GROW_AFTER_STEPS == 0:
            self._scale = min(_LARGEST_SCALE, 2 * self._scale)
        return loss

    def _warn(self) -> None:
        if not self._warned:
            log.warning("the model overflows in float16; if training keeps diverging, use --dtype float32")
        self._warned = True


def _has_finite_norm(gradients: list[torch.Tensor]) -> bool:
    """This waits for the device only once."""
    if not gradients:
        return True
    norms = [norm.to(gradients[0].device) for norm in torch._foreach_norm(gradients)]
    return bool(torch.linalg.vector_norm(torch.stack(norms)).isfinite())
