"""Estimates the gradient norm of the script's whole step on a worker that has only a part of it.

Alone, one factor clips all examples of a step, so a difficult example keeps its weight among the easy ones. A worker
cannot know the other workers' gradients in time, and lets its own last parts stand in for them. With a quarter of the
batch, it takes the norm of the mean of its last four gradients. It keeps only their norms and a small sample of their
elements, and never waits for the device.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch

from anabranch.engines.optimizer.gradient_noise import local_gradient

SAMPLED_TENSORS = 32
SAMPLED_ELEMENTS = 512  # of each of those tensors
#: An estimate is at least this share of what the parts' norms alone suggest. Successive gradients also cancel each
#: other when the weights oscillate, and must then still be clipped.
LEAST_SHARE = 0.5
NEGLIGIBLE = 1e-15  # It gives a direction to a gradient whose sampled elements are all zero.


class StepNorm:
    """Estimates the whole batch's gradient norm for clipping, from this worker's recent partial gradients."""

    def __init__(self, parameters: Sequence[torch.Tensor]) -> None:
        trained = [parameter for parameter in parameters if parameter.requires_grad]
        spacing = max(1, math.ceil(len(trained) / SAMPLED_TENSORS)) | 1  # Weights and biases alternate.
        self._sampled = [(parameter, _stride(parameter)) for parameter in trained[::-spacing]]
        self._parts: list[tuple[float, torch.Tensor]] = []  # shares of the batch and samples, newest first

    def estimate(self, norm: torch.Tensor, share: float, ratio: float) -> torch.Tensor:
        """Add the present gradient, and return the norm of a whole step that contains it.

        Args:
            norm: The present gradient's norm.
            share: Its share of the batch.
            ratio: How many times larger such a norm usually is than a whole step's.
        """
        sample = self._sample(norm.device)
        sample = (sample * (norm / sample.norm())).nan_to_num(0.0, 0.0, 0.0)  # An overflow must not last.
        others = torch.zeros_like(sample)
        squares = share * norm**2
        covered = share
        parts = [(share, sample)]
        for earlier_share, earlier in self._parts:
            taken = min(earlier_share, 1 - covered)
            if taken <= 0:
                break
            others.add_(earlier, alpha=taken)
            squares.add_(earlier.dot(earlier), alpha=taken)
            covered += taken
            parts.append((earlier_share, earlier))
        self._parts = parts
        square_of_mean = ((share * norm) ** 2 + others.dot(others + 2 * share * sample)) / covered**2
        return torch.maximum(square_of_mean, squares * ((LEAST_SHARE / ratio) ** 2 / covered)).sqrt()

    def _sample(self, device: torch.device) -> torch.Tensor:
        """Return some elements of the gradient, each scaled for those that it stands for."""
        pieces = [torch.full((1,), NEGLIGIBLE, dtype=torch.float32, device=device)]
        for parameter, stride in self._sampled:
            gradient = local_gradient(parameter)
            if gradient is None:
                pieces.append(pieces[0].expand(math.ceil(_size(parameter) / stride)))
            else:
                pieces.append(gradient.reshape(-1)[::stride].to(device, torch.float32) * math.sqrt(stride))
        return torch.cat(pieces)


def _size(parameter: torch.Tensor) -> int:
    return getattr(parameter, "_local_tensor", parameter).numel()


def _stride(parameter: torch.Tensor) -> int:
    """Return a distance between sampled elements that does not keep to a few columns."""
    size = _size(parameter)
    stride = max(1, size // SAMPLED_ELEMENTS)
    while math.gcd(stride, size) > 1:
        stride += 1
    return stride
