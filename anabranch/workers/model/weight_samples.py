"""Reads a few values from across a model's weights, cheaply enough for every step."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from anabranch.workers.model.tensors import local

_VALUES = 64  # per tensor
_KEPT_UP_TO = 1 << 18  # elements of a tensor whose view is kept, which delays the release of its memory by a step


class WeightSamples:
    """Reads the same few values of some parameters again and again, without waiting for their device."""

    def __init__(self, parameters: Sequence[torch.nn.Parameter]) -> None:
        self._parameters = parameters
        self._views: dict[int, tuple[int, torch.Tensor]] = {}  # by position: an address, and the samples there

    @torch.no_grad()
    def read(self) -> torch.Tensor:
        """This runs in every step, so it reuses its views, and usually launches a single kernel."""
        parts = [self._view(position) for position in range(len(self._parameters))]
        if len({(part.device, part.dtype) for part in parts}) > 1:
            parts = [part.to(parts[0].device, torch.float32) for part in parts]
        return torch.cat(parts).float()

    def release(self) -> None:
        self._views.clear()

    def _view(self, position: int) -> torch.Tensor:
        """A kept view holds on to its memory, so a parameter with other memory has another address."""
        parameter = self._parameters[position]
        if type(parameter) is not torch.nn.Parameter or parameter.numel() > _KEPT_UP_TO:
            return _spread(local(parameter))
        kept = self._views.get(position)
        if kept is None or kept[0] != parameter.data_ptr():
            kept = (parameter.data_ptr(), _spread(parameter).detach())
            self._views[position] = kept
        return kept[1]


def _spread(tensor: torch.Tensor) -> torch.Tensor:
    """Return a view of a few values from across a tensor."""
    if type(tensor) is torch.nn.Parameter and tensor.is_contiguous():
        size = tensor.numel()
        stride = size // _VALUES | 1
        return tensor.as_strided((-(-size // stride),), (stride,))
    # Flattening would copy a whole tensor that is not contiguous, such as one in channels-last format.
    if tensor.is_contiguous():
        values = tensor.view(-1)
    else:
        values = tensor[(0,) * (tensor.ndim - 1)]
    return values[:: len(values) // _VALUES | 1]
