"""Knows from which batches each of the script's tensors was computed. No value is read, and no tensor is kept alive.

Suppose that a script runs `state = cell(x, state.detach())`. The new state then has three sources: this batch's
inputs, this batch's outputs, and the outputs of a batch that has ended. A repetition would change the third.

Summaries, such as a detached loss or a norm, have no sources. A repetition gives the script those of a real batch
again, which leaves their averages as they are.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

import torch
from torch.utils.weak import WeakIdKeyDictionary

from anabranch.workers.model.kept_tensors import memory_of

MAX_SEARCHED = 4096  # So many of the newest tensors are searched for an address.
MAX_SUMMARY = 8  # A vector of so many elements may list the terms of a loss.


class SourceKind(Enum):
    """The kinds of origin that a traced tensor can have, such as a batch's labels or a model's outputs."""

    INPUTS = auto()  # the largest tensor of a batch
    LABELS = auto()  # any other
    INDICES = auto()  # the numbers of its examples
    OUTPUTS = auto()  # of a call that needs a gradient
    NOTES = auto()  # what a call has left in its module, or has shown to a hook
    GRADIENTS = auto()
    PAIRING = auto()  # An earlier batch's values have met the current batch's, so their rows must correspond.


DATA = frozenset({SourceKind.INPUTS, SourceKind.LABELS, SourceKind.INDICES})


@dataclass(eq=False)
class Period:
    """The span of one batch, or of one step's gradients. `end` is the number of batches that had begun at its end."""

    end: int | None = None


class TensorSource(NamedTuple):
    """One thing that a tensor was computed from: a kind of value, and the batch or step to which it belongs."""

    kind: SourceKind
    period: Period

    @property
    def has_ended(self) -> bool:
        return self.period.end is not None


Sources = frozenset[TensorSource]
NO_SOURCES: Sources = frozenset()


def kinds_of(sources: Iterable[TensorSource]) -> set[SourceKind]:
    return {source.kind for source in sources}


def ended(sources: Iterable[TensorSource]) -> list[TensorSource]:
    return [source for source in sources if source.has_ended]


def combined(of_inputs: list[Sources]) -> Sources:
    """Return the sources of a result. The oldest ended one of each kind stands for all, which bounds their number."""
    sources = NO_SOURCES.union(*of_inputs)
    earlier = sorted(ended(sources), key=lambda source: -(source.period.end or 0))
    oldest = {source.kind: source for source in earlier}
    return sources.difference(earlier).union(oldest.values())


class Origins:
    """Records from which batches each of the script's tensors was computed. Views share their tensor's sources."""

    def __init__(self, batch_size: int) -> None:
        self._batch_size = batch_size
        self._sources = WeakIdKeyDictionary()

    def is_summary(self, tensor: torch.Tensor) -> bool:
        if tensor.ndim != 1:
            return tensor.numel() <= 1
        return tensor.numel() <= MAX_SUMMARY and (tensor.numel() != self._batch_size or tensor.numel() == 1)

    def of(self, tensor: torch.Tensor) -> Sources:
        """Return what a tensor was computed from. Tensors that share their memory have the same sources."""
        sources: Sources = self._sources.get(memory_of(tensor), NO_SOURCES)  # type: ignore[no-untyped-call]
        if sources and not self._can_have(tensor, sources):
            return NO_SOURCES
        return sources

    def set(self, tensor: torch.Tensor, sources: Sources) -> None:
        if sources and self._can_have(tensor, sources):
            self._sources[memory_of(tensor)] = sources
        else:
            self._sources.pop(memory_of(tensor), None)  # type: ignore[no-untyped-call]

    def add(self, memory: object, sources: Sources) -> None:
        if sources:
            self._sources[memory] = combined([sources, self._sources.get(memory, NO_SOURCES)])  # type: ignore[no-untyped-call]

    def around(self, memory: torch.UntypedStorage) -> Sources:
        """Return the sources of the memory within which this one lies, as after `from_dlpack` or `from_numpy`."""
        for other, sources in list(self._sources.items())[-MAX_SEARCHED:]:  # type: ignore[no-untyped-call]
            with suppress(RuntimeError):  # The memory of a wrapper has no address.
                is_near = isinstance(other, torch.UntypedStorage) and other.device == memory.device
                if is_near and 0 <= memory.data_ptr() - other.data_ptr() < other.nbytes():
                    return frozenset(sources)
        return NO_SOURCES

    def _can_have(self, tensor: torch.Tensor, sources: Sources) -> bool:
        return tensor.requires_grad or not self.is_summary(tensor) or kinds_of(sources) == {SourceKind.INDICES}

    def alive(self) -> frozenset[TensorSource]:
        """Return the sources of all tensors that still exist, apart from single numbers."""
        items = list(self._sources.items())  # type: ignore[no-untyped-call]
        larger = (sources for memory, sources in items if isinstance(memory, torch.Tensor) or memory.nbytes() > 8)
        return NO_SOURCES.union(*larger)

    def forget(self, kinds: Collection[SourceKind]) -> None:
        for memory, sources in list(self._sources.items()):  # type: ignore[no-untyped-call]
            self._sources[memory] = frozenset(source for source in sources if source.kind not in kinds)
