"""Models with the trained tensors of real jobs, and gradients that are pure noise. They learn nothing."""

from __future__ import annotations

import random
from collections.abc import Sequence
from functools import cache
from typing import Any

import torch
from torch import nn

Shape = tuple[int, ...]

_MAX_OFFSET = 1 << 22  # into the noise, which is as long again as any tensor


def _sdxl_adapters(rank: int) -> list[Shape]:
    """LoRA for the 70 transformer blocks of SDXL's U-Net."""
    shapes: list[Shape] = []
    for width, blocks in ((640, 10), (1280, 60)):
        layers = [(width, width)] * 6 + [(width, 2048)] * 2 + [(8 * width, width), (width, 4 * width)]
        shapes += [shape for outputs, inputs in layers for shape in ((rank, inputs), (outputs, rank))] * blocks
    return shapes


def _llama_adapters(rank: int) -> list[Shape]:
    """LoRA for all linear layers in the 32 blocks of Llama 3.1 8B."""
    layers = [(4096, 4096)] * 2 + [(1024, 4096)] * 2 + [(14336, 4096)] * 2 + [(4096, 14336)]
    return [shape for outputs, inputs in layers for shape in ((rank, inputs), (outputs, rank))] * 32


def _resnet_50() -> list[Shape]:
    shapes: list[Shape] = []
    for width, blocks in ((64, 3), (128, 4), (256, 6), (512, 3)):
        shapes += [(width, 4 * width, 1, 1), (width, width, 3, 3), (4 * width, width, 1, 1)] * blocks
        shapes.append((4 * width, 2 * width, 1, 1))
    return shapes


def _with_norms(shapes: Sequence[Shape]) -> list[Shape]:
    return [one for shape in shapes for one in (shape, shape[:1], shape[:1])]


SHAPES = {
    "sdxl-lora": _sdxl_adapters(16),
    "qlora": _llama_adapters(8),
    "detector": _with_norms([(64, 64, 3, 3)] * 40 + [(128, 192, 1, 1)] * 46),
    "resnet-50": _with_norms(_resnet_50()),
    "unet-3d": _with_norms([(width, width, 3, 3, 3) for width in [32, 64, 128, 256, 320] * 5 + [320] * 2]),
    "robot-policy": _with_norms([(512, 512)] * 40 + [(3200, 512), (512, 3200)] * 9 + [(256, 256, 3, 3)] * 19),
}


@cache
def _noise() -> torch.Tensor:
    """Drawing new noise for each batch would take longer than the batch."""
    return torch.randn(2 * _MAX_OFFSET, generator=torch.Generator().manual_seed(0))


class _NoisyGradients(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, hidden: torch.Tensor, *weights: torch.Tensor) -> torch.Tensor:
        context.shapes = [one.shape for one in weights]
        return hidden + 1

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, ...]:
        scale = gradient.sum()
        gradients = []
        for shape in context.shapes:
            start = random.randrange(_MAX_OFFSET)
            gradients.append(_noise()[start : start + shape.numel()].view(shape) * scale)
        return gradient, *gradients


class NoiseModel(nn.Module):
    """Its output is a loss of 1 for each example."""

    def __init__(self, shapes: Sequence[Shape]) -> None:
        super().__init__()
        self.first = nn.Parameter(torch.zeros(1))
        self.weights = nn.ParameterList(0.02 * torch.randn(shape) for shape in shapes)

    def first_layer(self, rows: torch.Tensor) -> torch.Tensor:
        return 0 * rows * self.first

    def other_layers(self, hidden: torch.Tensor, _rows: torch.Tensor) -> torch.Tensor:
        return _NoisyGradients.apply(hidden, *self.weights)
