"""Keeps a copy of a loader's last real batch, which the script gets in place of another worker's batch."""

from __future__ import annotations

import copy
import logging
import weakref
from collections import deque
from typing import Any

import torch

from anabranch.workers.sampling.examples import leaves

log = logging.getLogger("anabranch.worker")

MAX_HELD_COPIES = 3  # A script may hold its current batch, the one before, and one that it has read ahead.


class StandIn:
    """Call `keep` with a real batch, and `copy` for each batch that it stands in for.

    Attributes:
        is_stored: Whether the script stores its batches, as `itertools.cycle` does. It must then get real ones.
        is_discarded: Whether the script was seen to drop a copy. Only then is it safe not to load a batch at all.
    """

    def __init__(self) -> None:
        self.is_stored = False
        self.is_discarded = False
        self._batch: Any = None
        self._copies: deque[list[weakref.ref[torch.Tensor]]] = deque()  # the tensors of the latest ones

    @property
    def is_ready(self) -> bool:
        return self._batch is not None and not self.is_stored

    def keep(self, batch: Any) -> bool:
        """Copy the batch, because the script may change it. Return whether that has worked."""
        if batch is None:  # A collator may mark a damaged batch like this, for the script to skip.
            return False
        try:
            self._batch = copy.deepcopy(batch)
        except Exception as error:  # A batch may hold anything.
            log.debug("cannot copy a batch: %r", error)
            return False
        return True

    def copy(self) -> Any:
        batch = copy.deepcopy(self._batch)
        if not self.is_discarded:
            self._watch(batch)
        return batch

    def _watch(self, batch: Any) -> None:
        are_held = [bool(tensors) and all(tensor() is not None for tensor in tensors) for tensors in self._copies]
        self.is_discarded = not all(are_held)
        self.is_stored = not self.is_discarded and len(are_held) > MAX_HELD_COPIES
        self._copies.append([weakref.ref(leaf) for leaf in leaves(batch) if isinstance(leaf, torch.Tensor)])
