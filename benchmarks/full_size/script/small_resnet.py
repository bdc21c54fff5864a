"""A residual network for Fashion-MNIST, whose large tensors have the same shares of its parameters as ResNet-50's.

Its widths are 3/16 of the real ones. The last two stages hold 94 % of ResNet-50's convolutions. On small pictures
they would see a single pixel, where a 3×3 kernel trains a ninth of its weights, so they have dense layers of the same
sizes. Two convolutions replace the first two stages, which would take most of a CPU's time.
"""

from __future__ import annotations

import torch
from torch import nn

WIDTH = 12  # instead of 64
OUTPUTS = 188  # instead of 1,000, of which Fashion-MNIST uses ten


def _dense(inputs: int, outputs: int) -> nn.Sequential:
    return nn.Sequential(nn.Linear(inputs, outputs, bias=False), nn.BatchNorm1d(outputs))


class Bottleneck(nn.Module):
    """A block of width w has convolutions of 4w², 9w² and 4w² weights, as have dense layers between 4w/3 and 3w."""

    def __init__(self, inputs: int, width: int) -> None:
        super().__init__()
        self.outputs = 4 * width // 3
        self.first = _dense(inputs, 3 * width)
        self.middle = _dense(3 * width, 3 * width)
        self.last = _dense(3 * width, self.outputs)
        self.shortcut = nn.Identity() if inputs == self.outputs else _dense(inputs, self.outputs)
        nn.init.zeros_(self.last[1].weight)  # as in the usual recipes, which keeps the first steps stable

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        hidden = self.middle(self.first(inputs).relu()).relu()
        return (self.last(hidden) + self.shortcut(inputs)).relu()


def _stage(inputs: int, width: int, blocks: int) -> list[Bottleneck]:
    first = Bottleneck(inputs, width)
    return [first, *(Bottleneck(first.outputs, width) for _ in range(blocks - 1))]


class SmallResNet(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        third = _stage(32 * WIDTH, 4 * WIDTH, 6)
        fourth = _stage(third[-1].outputs, 8 * WIDTH, 3)
        self.stem = nn.Conv2d(1, 2 * WIDTH, 7, 4, 3, bias=False)
        self.body = nn.Sequential(
            nn.BatchNorm2d(2 * WIDTH),
            nn.ReLU(),
            nn.Conv2d(2 * WIDTH, 2 * WIDTH, 3, 2, 1, bias=False),  # [batch, 24, 4, 4]
            nn.BatchNorm2d(2 * WIDTH),
            nn.ReLU(),
            nn.Flatten(),
            *third,
            *fourth,
            nn.Linear(fourth[-1].outputs, 32 * WIDTH),
            nn.ReLU(),
            nn.Linear(32 * WIDTH, OUTPUTS),
        )

    def first_layer(self, pictures: torch.Tensor) -> torch.Tensor:
        return self.stem(pictures)

    def other_layers(self, hidden: torch.Tensor, _pictures: torch.Tensor) -> torch.Tensor:
        return self.body(hidden)
