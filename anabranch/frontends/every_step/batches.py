"""Finds the batch that a backward pass belongs to, and so tells the loaders for training from all others."""

from __future__ import annotations

import threading
from typing import Any
from weakref import WeakSet

import torch

from anabranch.frontends.every_step.loaders import LoaderPass, SlicedBatch

MAX_READ_AHEAD = 2  # Accelerate and the usual prefetchers hold one batch. A longer run of them was skipped.
MIXED_BATCHES = 2  # So many in a row show that the script combines loaders, and has not merely looked at another.


class BatchTracker:
    """Call `receive` for each batch that the script gets, `use` at each backward pass, and `end_step` after a step.

    Attributes:
        position: The batches that this process has used. It is the same on all workers at one point of the script.
        source: The pass that the last backward pass has belonged to.
        batch: The last batch that was used.
        replayed: The steps in a row that have reused batches which the script has kept, as in `itertools.cycle`.
        skipped_slices: The slices that the script has received since its last backward pass.
    """

    def __init__(self) -> None:
        self.position = 0
        self.source: LoaderPass | None = None
        self.batch: SlicedBatch | None = None
        self.replayed = 0
        self.skipped_slices = 0
        self._recent: dict[int, LoaderPass] = {}  # that have delivered since the last backward pass, the latest last
        self._has_stepped = False  # since then
        self._step: list[SlicedBatch] = []
        self._training_loaders: WeakSet[Any] = WeakSet()
        self._trained_data: tuple[object, int | None] = (None, None)  # the dataset and batch size of the last step
        self._mixed = 0
        self._uses = 0
        self._received_slices = 0
        self._has_used_a_slice = False

    def is_for_training(self, source: LoaderPass) -> bool:
        """Whether its loader has fed a step, or is rebuilt from the dataset that the last step has used."""
        dataset, batch_size = self._trained_data
        if source.dataset is dataset and source.batch_size == batch_size:
            return True
        return source.loader() in self._training_loaders

    @property
    def combines_loaders(self) -> bool:
        """The slices of two loaders might not match, as those of inputs and their labels must."""
        return self._mixed >= MIXED_BATCHES

    @property
    def may_slice(self) -> bool:
        return not self.combines_loaders and (self._mixed == 0 or self._uses > MIXED_BATCHES)

    @property
    def refused_slices(self) -> int:
        """The slices that the script has got, if it has never trained one. Those that it reads ahead do not count."""
        source = self.source
        if self._has_used_a_slice or source is None or source.thread != threading.get_ident():
            return 0
        return max(0, self._received_slices - (source.read_ahead or 0))

    def receive(self, source: LoaderPass, batch: SlicedBatch | None) -> None:
        """The batch is None at the end of a pass."""
        if batch is not None and batch.size < batch.whole:
            self.skipped_slices += 1
            self._received_slices += 1
        elif not torch.is_grad_enabled() and not self.is_for_training(source):
            return
        if batch is not None:
            source.unused.append(batch)
        self._recent.pop(id(source), None)
        self._recent[id(source)] = source

    def use(self) -> bool:
        """Note a backward pass. Returns whether it is the first one of its `batch`."""
        recent = self._recent
        self._recent = {}
        candidates = [source for source in list(recent.values()) if source.unused]
        if candidates:
            batches = self._take_delivered(candidates)
        elif self.source is not None:
            batches = self._take_kept(self.source)
        else:
            batches = []
        self._has_stepped = False
        self.skipped_slices = 0
        if not batches:
            return False
        self._uses += 1
        self.position += len(batches)
        self.batch = batches[-1]
        self._step.append(self.batch)
        self._has_used_a_slice |= self.batch.size < self.batch.whole
        return True

    def _take_delivered(self, candidates: list[LoaderPass]) -> list[SlicedBatch]:
        running = [source for source in candidates if not source.is_exhausted]
        if len(running) > 1:
            self._mixed += 1
        elif running and not self.combines_loaders:
            self._mixed = 0
        source = max(reversed(candidates), key=lambda source: (self.is_for_training(source), not source.is_exhausted))
        if self.source is not None and source.dataset is not self.source.dataset:
            self._step.clear()  # Those were the gradients of an evaluation, or of another part of the model.
        self.source = source
        self.replayed = 0
        waiting = len(source.unused)
        if source.is_exhausted or source.thread != threading.get_ident():
            return self._take(source, 1)
        if source.read_ahead is None:
            source.read_ahead = waiting - 1 if waiting - 1 <= MAX_READ_AHEAD else 0
        return self._take(source, max(1, waiting - source.read_ahead))

    def _take_kept(self, source: LoaderPass) -> list[SlicedBatch]:
        """Without a new batch, a backward pass belongs to the last one, unless the script has a store of them."""
        is_threaded = source.thread != threading.get_ident()
        if source.unused and (is_threaded or (source.is_exhausted and self._has_stepped)):
            return self._take(source, 1)
        if not (source.is_exhausted and self._has_stepped and source.used):
            return []
        self.replayed += 1
        source.used.rotate(-1)
        return [source.used[-1]]

    def _take(self, source: LoaderPass, count: int) -> list[SlicedBatch]:
        batches = [source.unused.popleft() for _ in range(count)]
        source.used.extend(batches)
        return batches

    @property
    def step_batches(self) -> list[SlicedBatch]:
        """The batches that the current step has used so far."""
        return self._step

    def end_step(self) -> list[SlicedBatch]:
        """Return the step's batches, whose loader is for training from now on."""
        batches = self._step
        self._step = []
        self._has_stepped = True
        source = self.source
        if batches and source is not None and not self.is_for_training(source):
            self._trained_data = (source.dataset, source.batch_size)
            loader = source.loader()
            if loader is not None:
                self._training_loaders.add(loader)
        return batches
