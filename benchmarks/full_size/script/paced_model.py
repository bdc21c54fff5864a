"""Makes a model take a GPU's time."""

from __future__ import annotations

import time
from pathlib import Path

import torch
from torch import nn

from benchmarks.full_size.script import reports
from benchmarks.full_size.script.jobs import FORWARD_SHARE, Job


def _sleep_until(moment: float) -> None:
    time.sleep(max(0.0, moment - time.monotonic()))


class PacedModel(nn.Module):
    """Pads each pass with sleep, which absorbs its own arithmetic and nothing between the passes.

    The backward pass sleeps before the first layer, so DDP can overlap the other layers' all-reduce with it.
    """

    def __init__(self, net: nn.Module, job: Job, stretch: float, folder: Path | None) -> None:
        """`net` has a `first_layer` and `other_layers`. A `stretch` of 0 leaves the padding out."""
        super().__init__()
        self.net = net
        self._job = job
        self._stretch = stretch
        self._folder = folder

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        began = time.monotonic()
        hidden = self.net.first_layer(inputs)
        outputs = self.net.other_layers(hidden, inputs)
        if self._folder is None or not self._stretch:
            return outputs
        both_s = self._stretch * self._job.seconds_for(len(inputs)) / reports.speed(self._folder)
        if outputs.requires_grad:
            _pad_backward(outputs, hidden, (1 - FORWARD_SHARE) * both_s, self._folder)
        _sleep_until(began + FORWARD_SHARE * both_s)
        return outputs


def _pad_backward(outputs: torch.Tensor, hidden: torch.Tensor, seconds: float, folder: Path) -> None:
    examples = len(outputs)
    began = 0.0

    def begin(_gradient: torch.Tensor) -> None:
        nonlocal began
        began = time.monotonic()

    def end(_gradient: torch.Tensor) -> None:
        reports.report(folder, "batch", examples=examples)
        _sleep_until(began + seconds)

    outputs.register_hook(begin)
    hidden.register_hook(end)
