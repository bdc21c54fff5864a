"""Finds a recurrent memory while a loss is tried. It has a row for each example, so the batch must stay whole."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import torch

from anabranch.workers.model.dataflow import Dataflow
from anabranch.workers.model.kept_tensors import Versions, kept_tensors
from anabranch.workers.sampling.examples import leaves


class MemoryTrial:
    """Create it before the loss is computed."""

    def __init__(self, model: torch.nn.Module, trainer: object) -> None:
        self._model = model
        self._trainer = trainer
        self._versions = Versions(kept_tensors(model, trainer))

    def memories(self, loss: Callable[[Any], Any], batch: Any) -> list[str]:
        """Name the memories. If the loss has changed any tensor, it is computed once more."""
        kept = kept_tensors(self._model, self._trainer)
        changed = self._versions.changed(kept)
        if not changed:
            return []
        tensors = [leaf for leaf in leaves(batch) if isinstance(leaf, torch.Tensor)]
        dataflow = Dataflow(kept, changed, tensors)
        with dataflow:
            result = loss(copy.copy(batch))
        dataflow.note_loss(result)
        return dataflow.memories(kept_tensors(self._model, self._trainer))
