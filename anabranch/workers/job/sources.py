"""Turns a job's positions into micro-batches, from a map-style dataset or from a stream.

Rank 0 `plan`s each step. Every rank then gets that plan through `expect`, some steps ahead so that the loader's
processes can prefetch, and calls `load` when the step begins.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Any, Protocol

import numpy as np
from torch.utils.data import DataLoader

from anabranch._util.shuffle import Indices
from anabranch.errors import UsageError
from anabranch.queue.protocol.messages import Recipe
from anabranch.workers.job.order import BatchOrder

Plan = list[Any]  # one entry per micro-batch; empty if the positions hold no items


class Source(Protocol):
    micro: int  # items in one micro-batch of all ranks
    ahead: int  # steps to plan beyond the next one
    size: int  # examples in the dataset, or 1 for a stream

    def fingerprint(self) -> str: ...

    def plan(self, recipe: Recipe, positions: Indices) -> Plan: ...

    def expect(self, plan: Plan) -> None: ...

    def load(self, plan: Plan) -> list[Any]: ...


class _Planned:
    """A sampler of the planned micro-batches. It ends whenever it runs dry, because it must never block a loader."""

    def __init__(self) -> None:
        self.waiting: deque[Any] = deque()

    def __iter__(self) -> Iterator[Any]:
        while self.waiting:
            yield self.waiting.popleft()


class DatasetSource:
    def __init__(
        self, loader: DataLoader[Any], order: BatchOrder, rank: int, ranks: int, own_seed: int | None
    ) -> None:
        """With an `own_seed`, positions only say how many items to draw from this worker's own order."""
        self._order, self._rank, self._ranks = order, rank, ranks
        self._own = None if own_seed is None else order.endless(own_seed)
        self.micro, self.size = order.micro * ranks, len(order.dataset)
        self.ahead = loader.num_workers * (loader.prefetch_factor or 0)
        self.fingerprint = order.fingerprint
        self._planned = _Planned()
        sampling: dict[str, Any] = {"batch_sampler": self._planned}
        if loader.batch_sampler is None:
            sampling = {"sampler": self._planned, "batch_size": None}
        kept = ("num_workers", "collate_fn", "pin_memory", "timeout", "worker_init_fn", "prefetch_factor")
        self._loader = DataLoader(
            order.dataset,
            multiprocessing_context=loader.multiprocessing_context,
            persistent_workers=loader.num_workers > 0,
            **sampling,
            **{name: getattr(loader, name) for name in kept},
        )
        self._batches: Iterator[Any] = iter(())

    def plan(self, recipe: Recipe, positions: Indices) -> Plan:
        parts = np.array_split(positions, -(-positions.size // self.micro))
        if self._own is not None:
            drawn = [list(islice(self._own, part.size)) for part in parts]
        else:
            drawn = [self._order.at(recipe, recipe.seed, part) for part in parts]
        return [items for items in drawn if items]

    def expect(self, plan: Plan) -> None:
        for items in plan:  # Items repeat only if there are fewer of them than ranks.
            mine = items[self._rank :: self._ranks] or [items[self._rank % len(items)]]
            self._planned.waiting.append(mine if self._order.counts_examples else mine[0])

    def load(self, plan: Plan) -> list[Any]:
        loaded = list(islice(self._batches, len(plan)))
        if len(loaded) < len(plan):
            self._batches = iter(self._loader)
            loaded += islice(self._batches, len(plan) - len(loaded))
        return loaded


class StreamSource:
    """An item is one micro-batch of the script's loader. Each worker reads the whole stream and skips the others'
    items. It cannot go back, so it replaces a dead worker's items with the next ones."""

    micro, ahead, size = 1, 0, 1

    def __init__(self, loader: Any, examples: int, *, own: bool) -> None:
        self._loader, self._examples, self._own = loader, examples, own
        self._batches = self._endless()
        self._read = 0

    def fingerprint(self) -> str:
        return hashlib.sha256(f"a stream in micro-batches of {self._examples}".encode()).hexdigest()

    def plan(self, recipe: Recipe, positions: Indices) -> Plan:
        return list(positions.tolist())

    def expect(self, plan: Plan) -> None:
        pass

    def load(self, plan: Plan) -> list[Any]:
        loaded = []
        for position in plan:
            skipped = 0 if self._own else max(0, position - self._read)
            loaded.append(next(islice(self._batches, skipped, None)))
            self._read += skipped + 1
        return loaded

    def _endless(self) -> Iterator[Any]:
        for epoch in range(2**62):
            if callable(getattr(self._loader, "set_epoch", None)):
                self._loader.set_epoch(epoch)
            empty = True
            for batch in self._loader:
                empty = False
                yield batch
            if empty:
                raise UsageError(f"the training stream is empty in epoch {epoch + 1}: the job needs more examples")
