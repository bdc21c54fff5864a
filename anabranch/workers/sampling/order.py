"""The order in which a script's own sampler draws its examples, reproduced on every worker.

A job's positions count *items*: examples, or whole micro-batches if the loader has a custom batch sampler. Every
epoch has a whole number of the recipe's steps, so the positions after an epoch's last item are empty.
"""

from __future__ import annotations

import copy
import logging
from collections.abc import Iterator
from typing import Any, cast

import numpy as np
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset, RandomSampler, Subset

from anabranch._util.shuffle import Indices
from anabranch.errors import UsageError
from anabranch.queue.protocol.messages import JobRecipe
from anabranch.workers.common.library_types import is_a
from anabranch.workers.sampling.examples import digest, exact_values, float_summary
from anabranch.workers.sampling.generators import seeded
from anabranch.workers.sampling.passes import Pass, Passes, plain

log = logging.getLogger("anabranch.worker")

COMPARED = 8  # examples whose content enters the fingerprint
ORDERED = 64  # items whose order is compared


def plain_loader(loader: Any) -> DataLoader[Any]:
    """Return torch's loader within Accelerate's."""
    inner = getattr(loader, "base_dataloader", loader)
    if not isinstance(inner, DataLoader):
        raise UsageError(f"the training data is a {type(loader).__name__}: a shared job needs one torch DataLoader")
    return inner


def is_stream(loader: DataLoader[Any]) -> bool:
    """A sampler without a length makes a stream too, because only reading it shows whether and where it ends."""
    if isinstance(loader.dataset, IterableDataset):
        return True
    try:
        len(loader)
    except TypeError, NotImplementedError:
        return True
    return False


def sampler_of(loader: DataLoader[Any]) -> Any:
    """Return the outermost sampler, which yields one item for each batch."""
    if loader.batch_sampler is None:
        return loader.sampler
    return loader.batch_sampler


class BatchOrder:
    """The order in which a script's sampler draws a map-style dataset for all ranks, the same on every worker."""

    def __init__(
        self, loader: DataLoader[Any], ranks: int, limit: int | None = None, *, subclasses: bool = True
    ) -> None:
        """An epoch has at most `limit` micro-batches. With `subclasses`, any `BatchSampler` that batches as torch's
        does counts examples."""
        self.dataset: Any = loader.dataset
        outer = sampler_of(loader)
        if is_a(outer, "accelerate.data_loader.BatchSamplerShard"):  # It deals these batches out to the ranks.
            ranks_share = outer.split_batches
            outer = outer.batch_sampler
        else:
            ranks_share = False
        is_plain = subclasses and type(outer).__iter__ is BatchSampler.__iter__
        self.counts_examples = is_plain or type(outer) is BatchSampler
        self.micro: int = 1
        if self.counts_examples:
            self.micro = outer.batch_size // ranks if ranks_share else outer.batch_size
        if self.counts_examples and outer.drop_last:
            self._full_batches_of = outer.batch_size
        else:
            self._full_batches_of = 1
        self._most = None if limit is None else limit * ranks * self.micro
        self._first: list[Any] = []
        self._use(_for_all_ranks(outer.sampler if self.counts_examples else outer))

    def _use(self, sampler: Any) -> None:
        self._passes = Passes(sampler, self.dataset, self._full_batches_of, self._most)

    @property
    def style(self) -> int | str:
        """Name what makes one script's order depend on the machine: the batch size by which it groups examples of
        similar length, or the kind of its plain shuffle, which trainers replace on several GPUs. Otherwise ""."""
        sampler = self._passes.sampler
        if is_a(sampler, "transformers.trainer_pt_utils.LengthGroupedSampler"):
            return int(sampler.batch_size)
        if type(sampler) is DistributedSampler and sampler.shuffle:
            return "distributed"
        if type(sampler) is RandomSampler and not sampler.replacement and len(sampler) == len(self.dataset):
            if sampler.generator is None:
                return "global generator"
            return "own generator"
        return ""

    def follow(self, style: int | str) -> None:
        """Draw the order of a worker that has this `style`."""
        if not style or not self.style or style == self.style or type(style) is not type(self.style):
            return
        if isinstance(style, int):
            sampler = copy.copy(self._passes.sampler)
            sampler.batch_size = style
        elif style == "distributed":
            sampler = DistributedSampler(self.dataset, num_replicas=1, rank=0)
        else:
            generator = torch.Generator() if style == "own generator" else None
            sampler = RandomSampler(self.dataset, generator=generator)
        self._use(sampler)

    def begin(self, recipe: JobRecipe) -> None:
        """Follow a job that may have begun with a checkpoint."""
        self._passes.first_epoch = recipe.start // max(1, recipe.epoch_steps)

    def forget(self) -> None:
        """Take note of what the script has changed in its sampler."""
        self._passes.forget()

    def check(self, seed: int, at_least: int) -> None:
        """Refuse a sampler that yields only one rank's part."""
        first = self._passes.trial(seed)
        self._first = first.head(self.micro * ORDERED)
        if first.is_complete and len(first) < at_least:
            raise UsageError(
                f"the sampler {self.name} yields {len(first):,} items per epoch, but all ranks "
                f"together train on at least {at_least:,}: use DistributedSampler, or a sampler that ignores the rank"
            )

    @property
    def name(self) -> str:
        return type(self._passes.sampler).__name__

    def at(self, recipe: JobRecipe, seed: int, positions: Indices) -> list[Any]:
        """Return the items at these positions, without the empty ones."""
        found = []
        for position in positions.tolist():
            order, index = self._locate(recipe, seed, position)
            if order.has(index):
                found.append(order[index])
        return found

    def _locate(self, recipe: JobRecipe, seed: int, position: int) -> tuple[Pass, int]:
        if self._passes.is_one_pass:
            return self._passes.get(seed, 0), position
        epoch, index = divmod(position, recipe.epoch_steps * recipe.batch)
        return self._passes.get(seed, epoch), index

    def filled(self, recipe: JobRecipe, positions: Indices, least: int, micro: int) -> list[Any]:
        """Return the items of one micro-batch. If fewer than `least` are left at the end of a lease or an epoch,
        earlier ones are repeated, up to the size that the epoch's last batch has when the script runs alone."""
        items = self.at(recipe, recipe.seed, positions)
        if not 0 < len(items) < least:
            return items
        order, index = self._locate(recipe, recipe.seed, int(positions[0]))
        if not order.has(index + len(items)):
            least = min(least, len(order) % micro or micro)
        stop = min(index, len(order))
        missing = least - len(items)
        earlier = [order[before % len(order)] for before in range(stop - missing, stop)]
        return earlier + items

    def first(self, count: int) -> list[Any]:
        return self._first[:count]

    def endless(self, seed: int) -> Iterator[Any]:
        """Yield the items of one epoch after another, for a worker with its own data."""
        for epoch in range(2**62):
            yield from self._passes.get(seed, epoch)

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
            described["split"] = digest(plain(self.dataset.indices))
        first, second = (float_summary(self._examples()) for _ in range(2))
        if first == second:
            described["values"] = first
        if not self._passes.behavior.holds_its_order:
            described |= self._order_digest(seed)
        return described

    def held_order(self, seed: int) -> dict[str, str]:
        """Describe an order that the sampler's own state decides. It may differ although the data is the same."""
        if not self._passes.behavior.holds_its_order:
            return {}
        return self._order_digest(seed)

    def _order_digest(self, seed: int) -> dict[str, str]:
        """A short order's length depends on the batch size if the last batch is dropped."""
        order = self._passes.get(seed, 0).head(ORDERED)
        return {f"order of {len(order)}": digest(plain(order))}

    def _examples(self) -> list[Any]:
        indices = np.linspace(0, len(self.dataset) - 1, COMPARED).astype(int).tolist()
        try:
            with seeded(0):
                return [self.dataset[index] for index in indices]
        except Exception as error:  # A custom sampler may use other keys, and a loop may fill its dataset later.
            log.debug("the dataset's examples cannot be compared: %r", error)
            return []


def _for_all_ranks(sampler: Any) -> Any:
    if not isinstance(sampler, DistributedSampler):
        return sampler
    if is_a(sampler, "fabric.utilities.distributed.DistributedSamplerWrapper"):  # around the script's own sampler
        return cast("Any", sampler.dataset)._sampler
    whole: Any = copy.copy(sampler)
    whole.rank = 0
    whole.num_replicas = 1
    whole.num_samples = len(whole.dataset)
    whole.total_size = whole.num_samples
    return whole
