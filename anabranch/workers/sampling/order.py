"""The order in which a script's own sampler draws its examples, reproduced on every worker.

A job's positions count *items*: examples, or whole micro-batches if the loader has a custom batch sampler. Every
epoch has a whole number of the recipe's steps, so the positions after an epoch's last item are empty.
"""

from __future__ import annotations

import copy
import logging
import random
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import lru_cache
from typing import Any, cast

import numpy as np
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset, RandomSampler, Subset

from anabranch._util.shuffle import Indices
from anabranch.errors import UsageError
from anabranch.queue.protocol.messages import Recipe
from anabranch.workers.common.library_types import is_a
from anabranch.workers.data_order import derive_seed
from anabranch.workers.sampling.examples import digest, exact_values, float_summary

log = logging.getLogger("anabranch.worker")

COMPARED = 8  # examples whose content enters the fingerprint
ORDERED = 64  # items whose order is compared


def plain_loader(loader: Any) -> DataLoader[Any]:
    """Return torch's loader within Accelerate's."""
    plain = getattr(loader, "base_dataloader", loader)
    if not isinstance(plain, DataLoader):
        raise UsageError(f"the training data is a {type(loader).__name__}: a shared job needs one torch DataLoader")
    return plain


def is_stream(loader: DataLoader[Any]) -> bool:
    return isinstance(loader.dataset, IterableDataset)


class PrivateGenerators:
    """States of the host's global generators that are in force only within `used`."""

    def __init__(self, seed: int) -> None:
        torch_state = torch.Generator().manual_seed(seed).get_state()
        self._states: Any = random.Random(seed).getstate(), np.random.RandomState(seed).get_state(), torch_state

    @contextmanager
    def used(self) -> Iterator[None]:
        self._swap()
        try:
            yield
        finally:
            self._swap()

    def _swap(self) -> None:
        states, self._states = self._states, (random.getstate(), np.random.get_state(), torch.get_rng_state())
        random.setstate(states[0])
        np.random.set_state(states[1])
        torch.set_rng_state(states[2])


def seeded(seed: int) -> AbstractContextManager[None]:
    """Seed the global generators on the host during the block, and restore them afterwards."""
    return PrivateGenerators(seed).used()


class BatchOrder:
    """The order of a map-style dataset for all ranks together."""

    def __init__(
        self, loader: DataLoader[Any], ranks: int, limit: int | None = None, *, subclasses: bool = True
    ) -> None:
        """An epoch has at most `limit` micro-batches. With `subclasses`, any `BatchSampler` that batches as torch's
        does counts examples."""
        self.dataset: Any = loader.dataset
        outer: Any = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
        if is_a(outer, "accelerate.data_loader.BatchSamplerShard"):  # It deals these batches out to the ranks.
            ranks_share, outer = outer.split_batches, outer.batch_sampler
        else:
            ranks_share = False
        is_plain = subclasses and type(outer).__iter__ is BatchSampler.__iter__
        self.counts_examples = is_plain or type(outer) is BatchSampler
        self.micro: int = outer.batch_size // (ranks if ranks_share else 1) if self.counts_examples else 1
        self._full_batches_of = outer.batch_size if self.counts_examples and outer.drop_last else 1
        self._most = None if limit is None else limit * ranks * self.micro
        self._sampler = _for_all_ranks(outer.sampler if self.counts_examples else outer)
        self._epoch = lru_cache(maxsize=2)(self._draw)
        self.forget = self._epoch.cache_clear
        self.is_reproducible = True
        self._first: list[Any] = []

    @property
    def style(self) -> int | str:
        """Name what makes one script's order depend on the machine: the batch size by which it groups examples of
        similar length, or the kind of its plain shuffle, which trainers replace on several GPUs. Otherwise ""."""
        sampler = self._sampler
        if is_a(sampler, "transformers.trainer_pt_utils.LengthGroupedSampler"):
            return int(sampler.batch_size)
        if type(sampler) is DistributedSampler and sampler.shuffle:
            return "distributed"
        if type(sampler) is RandomSampler and not sampler.replacement and len(sampler) == len(self.dataset):
            return "global generator" if sampler.generator is None else "own generator"
        return ""

    def follow(self, style: int | str) -> None:
        """Draw the order of a worker that has this `style`."""
        if not style or not self.style or style == self.style or type(style) is not type(self.style):
            return
        if isinstance(style, int):
            self._sampler = copy.copy(self._sampler)
            self._sampler.batch_size = style
        elif style == "distributed":
            self._sampler = DistributedSampler(self.dataset, num_replicas=1, rank=0)
        else:
            generator = torch.Generator() if style == "own generator" else None
            self._sampler = RandomSampler(self.dataset, generator=generator)
        self.forget()

    def check(self, seed: int, at_least: int) -> None:
        """Refuse a sampler that yields only one rank's part, and warn about one that cannot be reproduced."""
        first = self._epoch(seed, 0)
        self._first = first[: self.micro * ORDERED]
        if len(first) < at_least:
            raise UsageError(
                f"the sampler {type(self._sampler).__name__} yields {len(first):,} items per epoch, but all ranks "
                f"together train on at least {at_least:,}: use DistributedSampler, or a sampler that ignores the rank"
            )
        self.is_reproducible = _plain(first[:ORDERED]) == _plain(self._draw(seed, 0)[:ORDERED])
        if not self.is_reproducible:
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

    def filled(self, recipe: Recipe, positions: Indices, least: int, micro: int) -> list[Any]:
        """Return the items of one micro-batch. If fewer than `least` are left at the end of a lease or an epoch,
        earlier ones are repeated, up to the size that the epoch's last batch has when the script runs alone."""
        items = self.at(recipe, recipe.seed, positions)
        if not 0 < len(items) < least:
            return items
        epoch, place = divmod(int(positions[0]), recipe.epoch_steps * recipe.batch)
        order = self._epoch(recipe.seed, epoch)
        if place + len(items) >= len(order):
            least = min(least, len(order) % micro or micro)
        return [
            order[(min(place, len(order)) - back) % len(order)] for back in range(least - len(items), 0, -1)
        ] + items

    def first(self, count: int) -> list[Any]:
        """Return the first items of the order that `check` drew."""
        return self._first[:count]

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
        return drawn[: len(drawn) - len(drawn) % self._full_batches_of][: self._most]

    def fingerprint(self) -> str:
        """Hash the dataset's size, and the integers and text of a few examples. It has no key, so it is sent only
        to a job that an earlier release has stored with it."""
        first, second = ([exact_values(example) for example in self._examples()] for _ in range(2))
        content = first if first == second else []  # An augmentation may have a generator of its own.
        return digest((len(self.dataset), self.counts_examples, content))

    def description(self, seed: int) -> dict[str, Any]:
        """Describe the data and its order, for `verification.py`. Floats may differ by platform."""
        described: dict[str, Any] = {"content": self.fingerprint()}
        if isinstance(self.dataset, Subset):
            described["split"] = digest(_plain(self.dataset.indices))
        first, second = (float_summary(self._examples()) for _ in range(2))
        if first == second:
            described["values"] = first
        if self.is_reproducible:  # A short order's length depends on the batch size if the last batch is dropped.
            order = self._epoch(seed, 0)[:ORDERED]
            described[f"order of {len(order)}"] = digest(_plain(order))
        return described

    def _examples(self) -> list[Any]:
        places = np.linspace(0, len(self.dataset) - 1, COMPARED).astype(int).tolist()
        try:
            with seeded(0):
                return [self.dataset[place] for place in places]
        except Exception as error:  # A custom sampler may use other keys, and a loop may fill its dataset later.
            log.debug("the dataset's examples cannot be compared: %r", error)
            return []


def _plain(items: Any) -> Any:
    """Convert indices to values whose text is the same in every process."""
    if hasattr(items, "tolist"):
        return items.tolist()
    if isinstance(items, list | tuple | range):
        return [_plain(item) for item in items]
    return items if isinstance(items, int | str) else type(items).__name__


def _for_all_ranks(sampler: Any) -> Any:
    if not isinstance(sampler, DistributedSampler):
        return sampler
    if is_a(sampler, "fabric.utilities.distributed.DistributedSamplerWrapper"):  # around the script's own sampler
        return cast("Any", sampler.dataset)._sampler
    whole: Any = copy.copy(sampler)
    whole.rank, whole.num_replicas = 0, 1
    whole.num_samples = whole.total_size = len(whole.dataset)
    return whole


def _nested(sampler: Any) -> Iterator[Any]:
    yield sampler
    for name in ("batch_sampler", "sampler"):
        if (inner := getattr(sampler, "__dict__", {}).get(name)) is not None:
            yield from _nested(inner)
