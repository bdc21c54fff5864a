"""Follows values that pass through pointers, NumPy arrays or DLPack, where no torch operation shows their way.

A tensor that has changed since the script exposed its memory may hold anything that was exposed in the same batch.
"""

from __future__ import annotations

import weakref
from collections import defaultdict, deque
from typing import Any

import torch
from torch.utils.weak import WeakIdKeyDictionary

from anabranch.frontends.unchanged_loop.evidence.effects import fills_its_memory
from anabranch.frontends.unchanged_loop.evidence.origins import NO_SOURCES, Origins, Sources
from anabranch.workers.model.kept_tensors import memory_of

MAX_UNKNOWN = 64
MAX_SUMMED_WORDS = 1 << 20


class RawMemory:
    """Traces values that leave torch by a pointer, NumPy or DLPack. Call `settle` before using a tensor's sources."""

    def __init__(self, origins: Origins) -> None:
        self._origins = origins
        self._exposed = NO_SOURCES  # in the current batch
        self._checksums: Any = WeakIdKeyDictionary()  # of each exposed memory, or None if it was blank
        self._blanks: Any = WeakIdKeyDictionary()  # with the sources that each gets if it is used as it is
        self._known: Any = WeakIdKeyDictionary()  # whether each memory of a known descent is an import
        self._unknown: dict[torch.Size, deque[weakref.ref[Any]]] = defaultdict(lambda: deque(maxlen=MAX_UNKNOWN))
        self._lent: dict[torch.Size, Sources] = {}  # of the last tensor of each shape that has left by DLPack

    def begin_batch(self) -> None:
        for memory in list(self._checksums):
            self._settle_exposed(memory)
        self._checksums.clear()
        self._exposed = NO_SOURCES

    def forget(self) -> None:
        """Operations go unseen from now on."""
        self._blanks.clear()
        self._checksums.clear()
        self._lent.clear()

    def note_blank(self, tensor: torch.Tensor, sources: Sources) -> None:
        """Nobody uses an empty tensor unless something has filled it."""
        self._blanks[memory_of(tensor)] = sources

    def note_write(self, tensor: torch.Tensor) -> None:
        self._blanks.pop(memory_of(tensor), None)

    def note_made(self, tensor: torch.Tensor, *, is_import: bool) -> None:
        self._known[memory_of(tensor)] = is_import

    def is_import(self, tensor: torch.Tensor) -> bool:
        """Whether its values come from outside torch. A part of a larger tensor rather belongs to a dataset."""
        return bool(self._known.get(memory_of(tensor))) and fills_its_memory(tensor)

    def may_be_import(self, tensor: torch.Tensor) -> bool:
        """`FloatTensor(values)` is no reported operation. Unlike the entries of a cache, its results do not last."""
        memory = memory_of(tensor)
        if memory in self._known:
            return self.is_import(tensor)
        others = self._unknown[tensor.shape]
        others.append(weakref.ref(memory))
        return any(other() is None for other in others)

    def expose(self, tensor: torch.Tensor, *, is_lent: bool, may_wait: bool) -> None:
        """Only if it `may_wait` for the device can a write be found in a tensor that was not blank."""
        memory = memory_of(tensor)
        self._known.setdefault(memory, False)
        self._exposed |= self._origins.of(tensor)
        if is_lent:
            self._lent[tensor.shape] = self._origins.of(tensor)
        if self._blanks.pop(memory, None) is not None:
            self._checksums[memory] = None
        elif may_wait and memory not in self._checksums and not self._origins.is_summary(tensor):
            self._checksums[memory] = _checksum(memory)

    def settle(self, tensor: torch.Tensor) -> None:
        """Update the sources of a tensor whose memory may have been written outside torch."""
        memory = memory_of(tensor)
        if memory in self._checksums:
            self._settle_exposed(memory)
        elif memory in self._blanks:
            self._origins.add(memory, self._blanks.pop(memory))
        elif isinstance(memory, torch.UntypedStorage) and not memory.resizable() and memory not in self._known:
            is_from_loader = tensor.is_cpu and memory.is_shared()
            self._known[memory] = not is_from_loader
            if not self._origins.of(tensor):
                self._origins.add(memory, self._origins.around(memory) or self._lent.get(tensor.shape, NO_SOURCES))

    def _settle_exposed(self, memory: object) -> None:
        before = self._checksums[memory]
        if before is None or before != _checksum(memory):
            del self._checksums[memory]
            self._origins.add(memory, self._exposed)


def _checksum(memory: object) -> int:
    if not isinstance(memory, torch.UntypedStorage) or memory.device.type == "meta":
        return 0
    words = torch.empty(0, dtype=torch.int32, device=memory.device).set_(memory)
    return int(words[:: 1 + len(words) // MAX_SUMMED_WORDS].sum(dtype=torch.int32))
