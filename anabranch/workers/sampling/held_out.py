"""Loads single batches of a script's held-out data by their numbers, which are the same on every worker."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader

from anabranch.workers.sampling.examples import digest, leaves
from anabranch.workers.sampling.generators import seeded
from anabranch.workers.sampling.order import is_stream
from anabranch.workers.sampling.sources import PlannedSampler, loader_following

MIN_CONTENT = 256  # bytes of the examples from which a key is derived


def has_numbered_batches(loader: Any) -> bool:
    """Whether the loader's batches are nothing but what its sampler names."""
    is_plain = isinstance(loader, DataLoader) and type(loader).__iter__ is DataLoader.__iter__
    return is_plain and not is_stream(loader) and loader.batch_sampler is not None


class HeldOut:
    """Loads a script's evaluation batches by their numbers, which are the same on every worker."""

    def __init__(self, loader: DataLoader[Any], limit: int | None = None) -> None:
        """Only the first `limit` batches count."""
        assert loader.batch_sampler is not None
        with seeded(0):
            self._items = [list(items) for items in islice(loader.batch_sampler, limit)]
        self._original = loader
        self.dataset = loader.dataset
        self._planned = PlannedSampler(len(self._items))
        self._loader = loader_following(
            loader, self._planned, persistent_workers=loader.num_workers > 0, pin_memory=False
        )

    def __len__(self) -> int:
        return len(self._items)

    def load(self, numbers: Iterable[int]) -> Iterator[Any]:
        """Only the latest iterator is valid. The loader's processes stay until this object is deleted."""
        self._planned.waiting.clear()
        self._planned.waiting.extend(self._items[number] for number in numbers)
        return iter(self._loader)

    def secret(self) -> str:
        """Return a digest of the order and of two batches, or "" if they show too little to keep it secret."""
        planned = PlannedSampler(2)
        content = hashlib.sha256(digest(self._items).encode())
        size = 0
        planned.waiting.extend([self._items[0], self._items[-1]])
        with seeded(0):
            batches = list(loader_following(self._original, planned, num_workers=0, timeout=0, pin_memory=False))
        for data in map(_bytes, leaves(batches)):
            content.update(data)
            size += len(data)
        if size >= MIN_CONTENT:
            return content.hexdigest()
        return ""


def _bytes(value: Any) -> bytes:
    if isinstance(value, torch.Tensor) and value.layout == torch.strided and not value.is_nested:
        value = (value.float() if value.dtype == torch.bfloat16 else value).numpy(force=True)
    if isinstance(value, np.ndarray) and value.dtype.kind != "O":
        return value.tobytes()
    if not isinstance(value, str | int | float):
        return b""
    return repr(value).encode(errors="replace")
