"""The order in which a script's own sampler draws its examples, reproduced on every worker.

A job's positions count *items*: examples, or whole micro-batches if the loader has a custom batch sampler. Every
epoch has a whole number of the recipe's steps, so the positions after an epoch's last item are empty.
"""

from __future__ import annotations

import copy
import hashlib
import logging
import random
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

from anabranch._util.shuffle import Indices
from anabranch.errors import UsageError
from anabranch.queue.protocol.messages import Recipe
from anabranch.workers.data_order import derive_seed

log = logging.getLogger("anabranch.worker")

COMPARED = 8  # examples whose content enters the fingerprint
_DEEPEST = 4  # levels of nesting within an example


def plain_loader(loader: Any) -> DataLoader[Any]:
    """Return torch's loader within Accelerate's."""
    plain = getattr(loader, "base_dataloader", loader)
    if not isinstance(plain, DataLoader):
        raise UsageError(f"the training data is a {type(loader).__name__}: a shared job needs one torch DataLoader")
    return plain


def is_stream(loader: DataLoader[Any]) -> bool:
    return isinstance(loader.dataset, IterableDataset)


@contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Seed the global generators on the host during the block, and restore them afterwards."""
    states = random.getstate(), np.random.get_state(), torch.default_generator.get_state()
    random.seed(seed)
    np.random.seed(seed)
    torch.default_generator.manual_seed(seed)
    try:
        yield
    finally:
        random.setstate(states[0])
        np.random.set_state(states[1])
        torch.default_generator.set_state(states[2])


class BatchOrder:
    """The order of a map-style dataset for all ranks together."""

    def __init__(self, loader: DataLoader[Any], ranks: int) -> None:
        self.dataset: Any = loader.dataset
        outer: Any = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
        if type(outer).__name__ == "BatchSamplerShard":  # Accelerate deals these batches out to the ranks.
            ranks_share, outer = outer.split_batches, outer.batch_sampler
        else:
            ranks_share = False
        self.counts_examples = type(outer) is BatchSampler
        self.micro: int = outer.batch_size // (ranks if ranks_share else 1) if self.counts_examples else 1
        self._full_batches_of = outer.batch_size if self.counts_examples and outer.drop_last else 1
        self._sampler = _for_all_ranks(outer.sampler if self.counts_examples else outer)
        self._epoch = lru_cache(maxsize=2)(self._draw)

    def check(self, seed: int, at_least: int) -> None:
        """Refuse a sampler that yields only one rank's part, and warn about one that cannot be reproduced."""
        first = self._epoch(seed, 0)
        if len(first) < at_least:
            raise UsageError(
                f"the sampler {type(self._sampler).__name__} yields {len(first):,} items per epoch, but all ranks "
                f"together train on at least {at_least:,}: use DistributedSampler, or a sampler that ignores the rank"
            )
        if not all(np.array_equal(a, b) for a, b in zip(first[:64], self._draw(seed, 0), strict=False)):
            log.warning(
                "the order of the sampler %s cannot be reproduced, so an epoch repeats some examples and omits "
                "others. Let it draw from torch's generator, or give it a `set_epoch` method",
                type(self._sampler).__name__,
            )

    def at(self, recipe: Recipe, seed: int, positions: Indices) -> list[Any]:
        """Return the items at these positions, without the empty ones."""
        found = []
        for position in positions.tolist():
            epoch, place = divmod(position, recipe.epoch_steps * recipe.batch)
            if place < len(order := self._epoch(seed, epoch)):
                found.append(order[place])
        return found

    def endless(self, seed: int) -> Iterator[Any]:
        """Yield the items of one epoch after another, for a worker with its own data."""
        for epoch in range(2**62):
            yield from self._draw(seed, epoch)

    def _draw(self, seed: int, epoch: int) -> list[Any]:
        mixed = derive_seed(seed, epoch)
        for part in _nested(self._sampler):
            fields = getattr(part, "__dict__", {})
            # Samplers with a seed add the epoch themselves, and then draw as they would on one machine.
            fields.update({name: seed for name in ("seed", "initial_seed") if isinstance(fields.get(name), int)})
            if isinstance(generator := fields.get("generator"), torch.Generator):
                generator.manual_seed(mixed)
            elif isinstance(generator, np.random.Generator):
                fields["generator"] = np.random.default_rng(mixed)
            if callable(getattr(part, "set_epoch", None)):
                part.set_epoch(epoch)
        with seeded(mixed):
            drawn = list(self._sampler)
        return drawn[: len(drawn) - len(drawn) % self._full_batches_of]

    def fingerprint(self) -> str:
        """Hash the dataset's size, and the integers and text of a few examples. Floats may differ by platform."""
        first, second = (self._content() for _ in range(2))
        content = first if first == second else []  # An augmentation may have a generator of its own.
        return hashlib.sha256(repr((len(self.dataset), self.counts_examples, content)).encode()).hexdigest()

    def _content(self) -> list[Any]:
        places = np.linspace(0, len(self.dataset) - 1, COMPARED).astype(int).tolist()
        try:
            with seeded(0):
                return [list(_exact_values(self.dataset[place], _DEEPEST)) for place in places]
        except (LookupError, TypeError, NotImplementedError):  # A custom sampler may use other keys.
            return []


def _for_all_ranks(sampler: Any) -> Any:
    if not isinstance(sampler, DistributedSampler):
        return sampler
    whole: Any = copy.copy(sampler)
    whole.rank, whole.num_replicas = 0, 1
    whole.num_samples = whole.total_size = len(whole.dataset)
    return whole


def _nested(sampler: Any) -> Iterator[Any]:
    yield sampler
    for name in ("batch_sampler", "sampler"):
        if (inner := getattr(sampler, "__dict__", {}).get(name)) is not None:
            yield from _nested(inner)


def _exact_values(value: Any, depth: int) -> Iterator[Any]:
    if isinstance(value, torch.Tensor | np.ndarray | np.generic):
        is_float = value.is_floating_point() if isinstance(value, torch.Tensor) else value.dtype.kind not in "iub"
        if not is_float:
            yield value.reshape(-1)[:4096].tolist()
    elif isinstance(value, int) or (isinstance(value, str) and not {"/", "\\"} & set(value)):  # not a local path
        yield value
    elif depth and isinstance(value, Mapping | list | tuple):
        for part in [value[key] for key in sorted(value, key=str)] if isinstance(value, Mapping) else value:
            yield from _exact_values(part, depth - 1)
