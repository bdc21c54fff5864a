"""Lets BatchNorm's running statistics keep up with the weights, although a worker sees only some batches."""

from __future__ import annotations

import torch
from torch.nn.modules.batchnorm import _NormBase

HARMLESS_LAG = 32  # Statistics may trail the weights by so many of the script's batches. A shorter lag adds noise.


class RunningStatistics:
    """Raises BatchNorm's momentum, so that its statistics keep up although a worker sees only some batches.

    With a momentum of 0.03, the statistics trail the weights by 33 batches. For one of four workers, that would be
    133 of the script's batches, which ruins the evaluations of a short job.
    """

    def __init__(self, model: torch.nn.Module) -> None:
        modules = model.modules()
        self._layers = [module for module in modules if isinstance(module, _NormBase) and module.track_running_stats]
        self._changes: list[tuple[_NormBase, float, float]] = []  # layer, the script's momentum, the raised one

    def speed_up(self, share: float) -> None:
        """Let each batch count for those that this worker skips, until `restore`."""
        self.restore()
        batches = round(1 / share)  # Each new value may compile the model again.
        if batches == 1:
            return
        for layer in self._layers:
            if isinstance(layer.momentum, float):
                raised = 1 - (1 - min(layer.momentum, 1 / HARMLESS_LAG)) ** batches
                if raised > layer.momentum:
                    self._changes.append((layer, layer.momentum, raised))
                    layer.momentum = raised

    def restore(self) -> None:
        """Give the layers their own momentum back."""
        for layer, own, raised in self._changes:
            if layer.momentum is raised:  # Otherwise the script has set another meanwhile.
                layer.momentum = own
        self._changes.clear()
