"""Averages the running statistics of normalization layers over the replicas, in every step.

Each replica's BatchNorm has seen only its own examples. Without the average, the scripts would evaluate different
models, and might then decide differently.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

from anabranch.merge.codecs import SHARING
from anabranch.workers.model.tensors import Buffer
from anabranch.workers.model.torch_store import from_numpy

ROUNDING = 1e-6  # relative. The statistics of a frozen layer must not wander by the rounding of their average.


def running_statistics(buffers: Sequence[Buffer]) -> list[Buffer]:
    """Select the means and variances, without the counters of batches."""
    return [buffer for buffer in buffers if buffer.kind == "statistic" and not buffer.is_copied]


class Statistics:
    """A model's running statistics as one further fragment of its gradient.

    That fragment is always float32, since a coarser codec could make a small variance negative.

    Attributes:
        size: Its elements, or 0 if the model has no such statistics.
    """

    def __init__(self, buffers: Sequence[Buffer]) -> None:
        self._buffers = running_statistics(buffers)
        self._sizes = [buffer.shape.numel() for buffer in self._buffers]
        self._padding = -sum(self._sizes) % SHARING
        self.size = sum(self._sizes) + self._padding

    def _joined(self) -> torch.Tensor:
        values = [torch.zeros(one.shape) if one.value is None else one.value for one in self._buffers]
        pieces = [value.detach().reshape(-1).to(values[0].device) for value in values]
        return torch.nn.functional.pad(torch.cat(pieces).float(), (0, self._padding))

    def encode(self, items: int) -> memoryview:
        """Weigh the statistics by the items that this replica has trained. This waits for the device."""
        return self._joined().mul_(items).view(torch.uint8).cpu().numpy().data

    def replace(self, payload: memoryview, items: int) -> None:
        """Give the layers the average, from the sum over all replicas and their items."""
        own = self._joined()
        average = from_numpy(np.frombuffer(payload, np.float32)).to(own.device) / items
        average = torch.where(torch.isclose(average, own, rtol=ROUNDING, atol=0.0), own, average)
        pieces = zip(self._buffers, average.split_with_sizes([*self._sizes, self._padding]), strict=False)
        pairs = [(one.value.data, piece.view(one.shape)) for one, piece in pieces if one.value is not None]
        # A graph that the script retains must not see a new version of these tensors.
        torch._foreach_copy_([target for target, _ in pairs], [piece for _, piece in pairs])
