"""Finds the large outputs that a script never reads, such as the logits beside a language model's loss."""

from __future__ import annotations

from typing import Any

import torch
from torch.utils.weak import WeakIdKeyDictionary

from anabranch.frontends.unchanged_loop.evidence.effects import OperationEffects
from anabranch.frontends.unchanged_loop.patches.module_calls import Interceptor
from anabranch.frontends.unchanged_loop.structures import is_dense
from anabranch.workers.model.kept_tensors import memory_of

MIN_ELEMENTS = 1 << 16  # A smaller output costs little to record.


class OutputReads:
    """Records which large outputs of its model a traced script uses. Each has a *place* among its call's outputs."""

    def __init__(self) -> None:
        self._is_read: dict[tuple[Interceptor, int], bool] = {}  # by the module and the place
        self._outputs: Any = WeakIdKeyDictionary()  # those keys, by the memory of each watched output

    def watch(self, token: Interceptor, outputs: list[torch.Tensor]) -> None:
        for place, tensor in _large(outputs):
            self._is_read.setdefault((token, place), False)
            self._outputs.setdefault(memory_of(tensor), []).append((token, place))

    def follow(self, operation: OperationEffects) -> None:
        self.note_use(operation.inputs)

    def note_use(self, tensors: list[torch.Tensor]) -> None:
        for tensor in tensors if self._outputs else ():
            for token, place in self._outputs.pop(memory_of(tensor), ()):
                self.note_read(token, place)

    def note_read(self, token: Interceptor, place: int) -> None:
        self._is_read[token, place] = True

    def unread_places(self, token: Interceptor, outputs: list[torch.Tensor]) -> list[int]:
        """Return the places of the large outputs that were watched, and never read."""
        return [place for place, _ in _large(outputs) if self._is_read.get((token, place)) is False]


def _large(outputs: list[torch.Tensor]) -> list[tuple[int, torch.Tensor]]:
    trained = [(place, one) for place, one in enumerate(outputs) if is_dense(one) and one.requires_grad]
    return [(place, one) for place, one in trained if one.numel() >= MIN_ELEMENTS]
