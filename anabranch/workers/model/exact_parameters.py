"""Chooses the parameters that are never rounded, and synchronizes them for a `PackedStore`.

Versions reach a worker in bfloat16, which has three significant digits. That is harmless for a large matrix, whose
errors average out. But a bias of 1,013.25 would become 1,012, and shift every prediction. Vectors and small models
cost little to transfer, so they stay in float32 in both directions.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

import torch

from anabranch.workers.model.tensors import is_sharded, joined, trainable

SMALL_MODEL = 1 << 16  # A model with at most so many trained elements is exact as a whole.
MAX_EXACT_SHARE = 0.01  # In a larger one, the vectors may have as many elements, or this share of all.


def choose_exact(model: torch.nn.Module) -> set[str]:
    """Return the names of the trained parameters that a new run should keep in float32."""
    named = trainable(model)
    if any(is_sharded(parameter) for _, parameter in named):  # The ranks could not quantize their own shards.
        return set()
    total = sum(parameter.numel() for _, parameter in named)
    candidates = []
    for name, parameter in named:
        is_vector = sum(length > 1 for length in parameter.shape) <= 1
        if is_vector or total <= SMALL_MODEL:
            candidates.append((parameter.numel(), name))
    room = max(SMALL_MODEL, MAX_EXACT_SHARE * total)
    chosen = set()
    for size, name in sorted(candidates):
        room -= size
        if room >= 0:
            chosen.add(name)
    return chosen


def rounded_dtypes(model: torch.nn.Module, exact: Collection[str]) -> set[torch.dtype]:
    return {parameter.dtype for name, parameter in trainable(model) if name not in exact}


class ExactParameters:
    """A fragment's small parameters that are never rounded, as a flat float32 vector. Nothing waits for a device.

    Attributes:
        base: Their values in the last version that was adopted.
    """

    def __init__(self, named: Sequence[tuple[str, torch.nn.Parameter]]) -> None:
        self._named = named
        self._sizes = [parameter.numel() for _, parameter in named]
        self.size = sum(self._sizes)
        self.base = torch.zeros(self.size, dtype=torch.float32, device="cpu")

    def delta(self, device: torch.device) -> torch.Tensor:
        return self.base.to(device) - self._live(device)

    def rebased(self, version: torch.Tensor, merged: torch.Tensor | None, device: torch.device) -> torch.Tensor:
        """Return their values on `version`, which contains this worker's update `merged`."""
        values = self._live(device).sub_(self.base.to(device)).add_(version.to(device))
        if merged is not None:
            values.add_(merged.to(device))
        return values

    def separated(self, values: torch.Tensor) -> Iterator[tuple[str, torch.nn.Parameter, torch.Tensor]]:
        for (name, parameter), piece in zip(self._named, values.split_with_sizes(self._sizes), strict=True):
            yield name, parameter, piece

    def as_stored(self, version: torch.Tensor) -> torch.Tensor:
        """Round the values of half-precision parameters in place, so that their Δ is zero until they train."""
        for _, parameter, piece in self.separated(version):
            if parameter.dtype.itemsize < version.dtype.itemsize:
                piece.copy_(piece.to(parameter.dtype))
        return version

    def _live(self, device: torch.device) -> torch.Tensor:
        return joined(parameter.detach().to(device, torch.float32) for _, parameter in self._named)
