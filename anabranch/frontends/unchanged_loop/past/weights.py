"""Moves weights between a model and a snapshot, which has the fragments and then the tensors of the model's copies.

Snapshots stay in the CPU's memory, and one fragment at a time passes through the device.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
import torch

from anabranch.frontends.unchanged_loop.membership.pauses import writing_weights
from anabranch.frontends.unchanged_loop.past.copies import ModelCopy
from anabranch.workers.member.versions.adoption import Float32
from anabranch.workers.session.controls import Controls


class SnapshotWeights:
    """Copies weights between a model and a snapshot. Its methods name the model's copies by their numbers."""

    def __init__(self, controls: Controls, copies: list[ModelCopy]) -> None:
        assert controls.store is not None
        assert controls.layout is not None
        self._store = controls.store
        self._checks = controls.weight_checks
        self._sizes = [fragment.size for fragment in controls.layout.fragments]
        self._copies = copies

    def changed_copies(self) -> list[int]:
        return [number for number, copy in enumerate(self._copies) if copy.has_changed()]

    def size_bytes(self, copies: Iterable[int] = ()) -> int:
        return 4 * (sum(self._sizes) + sum(tensor.numel() for tensor in self._tensors_of(copies)))

    def read(self, copies: list[int]) -> list[memoryview]:
        """Return the buffers of a snapshot of the model and of these copies."""
        arrays = [self._store.initial(fragment) for fragment in range(len(self._sizes))]
        for tensor in self._tensors_of(copies):
            arrays.append(tensor.detach().cpu().to(torch.float32, copy=True).reshape(-1).numpy())
        return [array.data for array in arrays if array.size]

    def show(self, snapshot: Float32, earlier: Float32 | None = None, share: float = 1.0) -> None:
        """Give the model the weights at this share of the way from an `earlier` snapshot. Its base stays."""
        start = 0
        with writing_weights(self._store.tensors):
            for fragment, size in enumerate(self._sizes):
                values = snapshot[start : start + size]
                if earlier is not None and share < 1:
                    with np.errstate(all="ignore"):
                        values = values + np.float32(1 - share) * (earlier[start : start + size] - values)
                self._store.show(fragment, values, with_buffers=True)
                start += size
        self._checks.after_adoption()

    def show_copies(self, snapshot: Float32, copies: list[int]) -> bool:
        """Return False if the snapshot lacks them, as one from the host does."""
        if snapshot.nbytes != self.size_bytes(copies) or any(number >= len(self._copies) for number in copies):
            return not copies
        start = sum(self._sizes)
        for tensor in self._tensors_of(copies):
            values = torch.from_numpy(snapshot[start : start + tensor.numel()])
            with torch.inference_mode(tensor.is_inference()):  # A validation may have converted the copy.
                tensor.data.copy_(values.view(tensor.shape))
            start += tensor.numel()
        return True

    def _tensors_of(self, copies: Iterable[int]) -> list[torch.Tensor]:
        return [
            tensor for number in copies if number < len(self._copies) for tensor in self._copies[number].tensors()
        ]
