"""Turns a job's positions into micro-batches, with the script's own loader.

Every rank gets a step's positions through `expect`, some steps ahead so that the loader's processes can prefetch. It
calls `load` only when the step begins, which is after the script's hooks for that step and epoch.
"""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import islice
from multiprocessing.reduction import ForkingPickler
from typing import Any, Protocol

import numpy as np
from torch.utils.data import DataLoader
from torch.utils.data.dataloader import _MultiProcessingDataLoaderIter

from anabranch._util.shuffle import Indices
from anabranch.errors import UsageError
from anabranch.queue.protocol.messages import ANY_DATASET, JobRecipe
from anabranch.workers.sampling.generators import seeded
from anabranch.workers.sampling.order import BatchOrder

Plan = list[list[Any]]  # the items of each micro-batch; empty if the positions hold no items


class BatchSource(Protocol):
    """Loads a job worker's micro-batches. Call `begin` once, and for each step `expect`, then `load` or `drop`."""

    micro: int  # items in one micro-batch of all ranks
    ahead: int  # steps to plan beyond the next one
    size: int  # examples in the dataset, or 1 for a stream
    unit: str  # what an item is

    def fingerprint(self) -> str:
        """Name the kind of data, for the synchronizer. The workers compare its content."""

    def begin(self, recipe: JobRecipe, least: int) -> dict[str, Any]:
        """Follow the job's recipe, with micro-batches of at `least` items. Returns a description of the data."""

    def expect(self, positions: Indices) -> None: ...

    def is_empty(self) -> bool:
        """Whether the next step has no items, as at the end of an epoch."""

    def count(self) -> int:
        """Return the number of micro-batches in the next step."""

    def load(self) -> list[Any]: ...

    def drop(self) -> None:
        """Forget the next step, which is empty."""

    def skip(self, positions: range) -> None:
        """Treat these positions as empty from now on."""

    def begin_epoch(self) -> None:
        """Take note of what the script has changed in its dataset or sampler."""

    def sample(self) -> Any:
        """Return some micro-batch, outside the job."""


def without(positions: Indices, skipped: Iterable[range]) -> Indices:
    """Return the positions that lie in none of the skipped ranges."""
    for span in skipped:
        positions = positions[(positions < span.start) | (positions >= span.stop)]
    return positions


class PlannedSampler:
    """A sampler of the planned micro-batches. It ends whenever it runs dry, because it must never block a loader."""

    def __init__(self, length: int) -> None:
        self.waiting: deque[Any] = deque()
        self._length = length

    def __iter__(self) -> Iterator[Any]:
        while self.waiting:
            yield self.waiting.popleft()

    def __len__(self) -> int:
        return self._length


def loader_following(original: DataLoader[Any], planned: PlannedSampler, **options: Any) -> DataLoader[Any]:
    """Copy a loader with its class and options, and let it load the planned batches."""
    # A trainer may have started the original's persistent processes. Alone, it would not be pickled after that.
    ForkingPickler.register(_MultiProcessingDataLoaderIter, lambda _: (type(None), ()))
    loader = copy.copy(original)
    if loader.batch_sampler is None:
        sampler = "sampler"
    else:
        sampler = "batch_sampler"
    # Without the script's generator, each machine's loader processes get other seeds for their augmentations.
    vars(loader).update({sampler: planned, "_iterator": None, "generator": None, "in_order": True}, **options)
    return loader


def _processes_for_an_epoch(loader: DataLoader[Any]) -> Any:
    """Start the processes of a loader that is not persistent, and keep them when its sampler runs dry.

    If a pinned loader starts as a persistent one, older releases of torch hold its processes' pipes until exit.
    """
    iterator = loader._get_iterator()
    iterator._persistent_workers = True
    return iterator


@dataclass
class _ReservedStep:
    """A step that is still to be loaded, with its positions and the micro-batches that are planned for them."""

    positions: Indices
    shape: int
    plan: Plan


class DatasetSource:
    """The `BatchSource` of a map-style dataset. It runs a copy of the script's loader on the planned indices."""

    _recipe: JobRecipe
    _loaded: _ReservedStep

    def __init__(
        self, loader: DataLoader[Any], order: BatchOrder, rank: int, ranks: int, own_seed: int | None
    ) -> None:
        """With an `own_seed`, positions only say how many items to draw from this worker's own order."""
        self._original = loader
        self.order = order
        self._rank = rank
        self._ranks = ranks
        self._own = None if own_seed is None else order.endless(own_seed)
        self.micro = order.micro * ranks
        self.size = len(order.dataset)
        self.unit = "example" if order.counts_examples else "micro-batch"
        self.ahead = loader.num_workers * (loader.prefetch_factor or 0)
        self._least = 1
        self._skipped: list[range] = []
        self._steps: deque[_ReservedStep] = deque()
        self._planned = PlannedSampler(len(loader))
        self._loader = loader_following(loader, self._planned, persistent_workers=loader.num_workers > 0)
        if loader.num_workers and loader.pin_memory and not loader.persistent_workers:
            vars(self._loader)["_get_iterator"] = partial(
                _processes_for_an_epoch, loader_following(loader, self._planned)
            )
        self._batches: Iterator[Any] | None = None  # None: the loader has to start over
        if type(loader).__iter__ is not DataLoader.__iter__:
            self._try_loader(2)

    def fingerprint(self) -> str:
        return ANY_DATASET

    def _try_loader(self, count: int) -> list[Any]:
        """Load the first micro-batch `count` times, and refuse a loader that does not follow its sampler."""
        planned = PlannedSampler(len(self._original))
        planned.waiting.extend([self._own_part(self.order.first(self.micro))] * count)
        with seeded(0):
            loader = loader_following(self._original, planned, num_workers=0, persistent_workers=False, timeout=0)
            loaded = list(islice(loader, count + 1))
        if len(loaded) != count or planned.waiting:
            raise self._unfaithful()
        return loaded

    def _unfaithful(self) -> UsageError:
        return UsageError(
            f"{type(self._original).__name__}.__iter__ does not yield one batch for each batch of its sampler, so "
            "workers cannot divide its examples: use a plain DataLoader with a collate_fn, or an IterableDataset"
        )

    def begin(self, recipe: JobRecipe, least: int) -> dict[str, Any]:
        self._recipe = recipe
        self._least = min(least, self.micro)
        if self._own is not None:
            return {}
        self.order.begin(recipe)
        return self.order.description(recipe.seed)

    def _plan(self, positions: Indices, shape: int) -> Plan:
        """Divide a step's positions into micro-batches of the dataset's items, and fill up the small ones."""
        positions = without(positions, self._skipped)
        if not positions.size:
            return []
        recipe = self._recipe
        count = -(-positions.size // self.micro)
        if count > 1:
            parts = np.array_split(positions, count)
        else:
            parts = [positions]
        least = min(self.micro, max(shape, self._least))
        if self._own is not None:
            return [list(islice(self._own, max(part.size, least))) for part in parts]
        drawn = (self.order.filled(recipe, part, least, self.micro) for part in parts)
        return [items for items in drawn if items]

    def _own_part(self, items: list[Any]) -> Any:
        """Return this rank's part. Items repeat only if there are fewer of them than ranks."""
        mine = items[self._rank :: self._ranks] or [items[self._rank % len(items)]]
        if self.order.counts_examples:
            return mine
        return mine[0]

    def expect(self, positions: Indices, shape: int = 0) -> None:
        """Earlier examples fill a micro-batch that is smaller than `shape`."""
        self._steps.append(_ReservedStep(positions, shape, self._plan(positions, shape)))
        self._planned.waiting.extend(map(self._own_part, self._steps[-1].plan))

    def is_empty(self) -> bool:
        return not self.count()

    def count(self) -> int:
        return len(self._steps[0].plan)

    def load(self) -> list[Any]:
        if self._batches is None:
            self._planned.waiting = deque(self._own_part(items) for step in self._steps for items in step.plan)
        self._loaded = self._steps.popleft()
        count = len(self._loaded.plan)
        loaded = list(islice(self._batches or (), count))
        if len(loaded) < count:
            self._batches = iter(self._loader)
            loaded += islice(self._batches, count - len(loaded))
        if len(loaded) < count:
            raise self._unfaithful()
        return loaded

    @property
    def shape(self) -> int:
        """The items in each micro-batch of the step that was loaded last, unless it ends an epoch."""
        return min(self.micro, max(self._loaded.shape, self._least))

    @property
    def loaded_items(self) -> list[Any]:
        """The items of all ranks in the first micro-batch of the step that was loaded last."""
        return self._loaded.plan[0]

    def load_whole(self) -> list[Any]:
        """Load the last step again. Its micro-batches, and all later ones, are filled to the script's size."""
        self._least = self.micro
        self._batches = None
        self._steps.appendleft(self._loaded)
        for step in self._steps:
            step.plan = self._plan(step.positions, step.shape)
        return self.load()

    def is_ragged(self, position: int) -> bool:
        """Whether the micro-batch that begins at this position has fewer items than the script's usual one."""
        last = np.array([position + self.micro - 1])
        return self._own is None and not self.order.at(self._recipe, self._recipe.seed, last)

    def drop(self) -> None:
        self._steps.popleft()

    def forget(self) -> None:
        """Drop all steps that are expected."""
        self._steps.clear()
        self._batches = None

    def fill_up_to(self, least: int) -> None:
        """Give all later micro-batches at least so many items."""
        self._least = min(least, self.micro)

    def skip(self, positions: range) -> None:
        self._skipped.append(positions)
        for step in self._steps:
            if without(step.positions, [positions]).size < step.positions.size:
                step.plan = self._plan(step.positions, step.shape)
                self._batches = None

    def begin_epoch(self) -> None:
        size = len(self.order.dataset)
        if size != self.size:
            raise UsageError(
                f"the dataset had {self.size:,} examples when the job began, and has {size:,} now: a job's length "
                "is fixed, so keep the number of examples, or train each stage in its own run"
            )
        self._batches = None
        if not self._original.persistent_workers:  # New processes get the dataset as it is now.
            self._loader._iterator = None
        if self._own is None:
            self.order.forget()
            for step in self._steps:
                if step.plan:  # A step that had items must not become empty.
                    step.plan = self._plan(step.positions, step.shape) or step.plan

    def sample(self) -> Any:
        return self._try_loader(1)[0]
