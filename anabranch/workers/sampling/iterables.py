"""Presents any iterable of batches as a torch `DataLoader` with a stream, and counts its batches if that is needed.

A job must know its length before it begins. If the script gives that in epochs of an iterable without a length, the
first pass is read to count it. Its batches are kept and trained, unless they are too large.
"""

from __future__ import annotations

import pickle
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import chain, count, islice, repeat
from typing import Any

import numpy as np
import torch
from torch.utils._pytree import tree_map_only
from torch.utils.data import DataLoader, IterableDataset

from anabranch.errors import UsageError
from anabranch.workers.data_order import derive_seed
from anabranch.workers.sampling.streams import begin_pass, generators_of

COUNTING_S = 30.0  # from its first batch, after which a pass is taken to be endless
KEPT_BYTES = 256 << 20  # of the counted batches

_REMEDY = "set max_steps, or limit_train_batches to the batches of an epoch"


class Batches(IterableDataset[Any]):
    """Presents a script's iterable of batches as a torch dataset. Each iteration is its next pass.

    Attributes:
        is_single_pass: Whether counting has shown that the script's later epochs are empty, as those of a generator.
    """

    def __init__(self, iterable: Iterable[Any], taken: Sequence[Any] = ()) -> None:
        """`taken` are the batches that the trainer has prefetched. An iterator would not yield them again."""
        self.iterable = iterable
        self.is_single_pass = False
        self._passes: Iterator[Iterator[Any]] = (begin_pass(iterable, epoch) for epoch in count())
        if taken and isinstance(iterable, Iterator):
            rest = map(next, repeat(iterable))  # `iter` might rewind it.
            self._passes = chain([chain(taken, rest)], self._passes)

    def __iter__(self) -> Iterator[Any]:
        return map(_copied, next(self._passes))

    def loader(self) -> DataLoader[Any]:
        return DataLoader(self, batch_size=None, collate_fn=_unchanged)

    def count(self, seed: int | None) -> int:
        """Return the batches of the first pass, and require as many of all later ones.

        Workers with the same `seed` read the same batches. Without one, the process's own generators apply.
        """
        name = type(self.iterable).__name__
        with self._seeded(seed):
            size, kept = _read_pass(iter(self), name)
            if isinstance(self.iterable, Iterator):
                second = next(self._passes)
                begun = list(islice(second, 1))
                self.is_single_pass = not begun
                self._passes = chain([chain(begun, second)], self._passes)
        if kept is None and self.is_single_pass:
            raise UsageError(f"the training data is a {name}, which counting its batches has used up: {_REMEDY}")
        if kept is not None:
            # Several workers may pass over the data more often than the script does.
            repeats = (map(pickle.loads, kept) for _ in (count() if self.is_single_pass else range(1)))
            self._passes = chain(repeats, self._passes)
        self._passes = (_of_size(batches, size, name) for batches in self._passes)
        return size

    def _seeded(self, seed: int | None) -> AbstractContextManager[None]:
        if seed is None:
            return nullcontext()
        return generators_of(self.iterable, derive_seed(seed, "the counted pass")).used()


def _read_pass(batches: Iterator[Any], name: str) -> tuple[int, list[bytes] | None]:
    """Count the batches. They are kept in pickled form, which has a known size and occupies no GPU."""
    deadline = 0.0
    kept: list[bytes] | None = []
    size = 0
    kept_bytes = 0
    for batch in batches:
        if not size:  # Before that, a loader may have started its processes or filled a buffer.
            deadline = time.monotonic() + COUNTING_S
        size += 1
        if time.monotonic() > deadline:
            raise UsageError(
                f"the job has no known length, because the training data ({name}) has no length and did not end "
                f"within {size:,} batches: {_REMEDY}"
            )
        if kept is not None:
            try:
                kept.append(pickle.dumps(batch))
            except pickle.PicklingError, AttributeError, TypeError:
                kept = None
                continue
            kept_bytes += len(kept[-1])
            if kept_bytes > KEPT_BYTES:
                kept = None
    if not size:
        raise UsageError(f"the training data ({name}) is empty")
    return size, kept


def _of_size(batches: Iterator[Any], size: int, name: str) -> Iterator[Any]:
    """Epochs of another length would end the job before or after the script's last one."""
    number = 0
    for number, batch in enumerate(batches, 1):
        if number > size:
            break
        yield batch
    if number != size:
        found = "more" if number > size else f"{number:,}"
        raise UsageError(
            f"the training data ({name}) had {size:,} batches in its first epoch and has {found} in a later one, so "
            f"the job's length is unknown: {_REMEDY}"
        )


def _copied(batch: Any) -> Any:
    """A worker reads ahead, and an iterable may fill the same buffers for each batch."""
    batch = tree_map_only(torch.Tensor, torch.clone, batch)
    return tree_map_only(np.ndarray, np.copy, batch)


def _unchanged(batch: Any) -> Any:
    return batch
