"""Gives each worker its own data order and dropout masks, although all workers run one script with one seed.

Every new seed is derived from the previous seed (or generator state) and the worker's `data_seed`. Ranks that agreed
on an order before therefore still agree and partition it, and ranks that differed still differ.
"""

from __future__ import annotations

import hashlib
import logging
import random
from collections.abc import Iterator
from functools import partial
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset

log = logging.getLogger("anabranch.worker")

SEEDS = 2**31  # numpy takes 32 bits, and callers add an epoch or a rank


def derive_seed(*parts: object) -> int:
    """A seed below `SEEDS` that depends on all parts, and is the same in every process."""
    return int.from_bytes(hashlib.sha256(repr(parts).encode()).digest()[:8]) % SEEDS


def reseed(loader: object, data_seed: int) -> bool:
    """Mix `data_seed` into a loader's shuffling and the global generators of torch, numpy and Python.

    Args:
        loader: The training `DataLoader`. Call this on every rank, before iterating over it.
        data_seed: The session's `data_seed`.

    Returns:
        Whether the loader's order changed. If it did not, a warning is logged.
    """
    reseed_globals(data_seed)
    changed = reseed_loader(loader, data_seed)
    log.log(
        logging.INFO if log.hasHandlers() else logging.WARNING,  # without a logging setup, only warnings are shown
        "mixed data_seed %d into %s (in a callback, reseed=False turns this off)",
        data_seed, "the data order and the global random generators" if changed else "the global random generators",
    )  # fmt: skip
    if not changed:
        log.warning(
            "the training data is not shuffled in a way that can be reseeded, so workers with the same data may "
            "train on identical batches. Use a random sampler (shuffle=True), shuffle the dataset with a new seed "
            "at every start, or give each worker its own data. If you have, pass reseed=False to the callback"
        )
    return changed


def reseed_globals(data_seed: int) -> None:
    """Reseed the generators behind dropout, masking and augmentation."""
    random.seed(derive_seed(random.random(), data_seed))
    np.random.seed(derive_seed(np.random.random(), data_seed))
    torch.manual_seed(_next_seed(torch.default_generator, data_seed))


def reseed_loader(loader: object, data_seed: int) -> bool:
    """Reseed the sampler or the stream of a `DataLoader`. Returns whether that changes its order."""
    loader = getattr(loader, "base_dataloader", loader)  # Accelerate's wrapper
    if not isinstance(loader, DataLoader):
        return False
    _reseed_generator(loader, data_seed)  # seeds the loader's subprocesses
    if isinstance(loader.dataset, IterableDataset):
        return any(_reseed_stream(stream, data_seed) for stream in _nested(loader.dataset, "dataset"))
    outer = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    changed = [_reseed_sampler(sampler, data_seed) for sampler in _nested(outer, "batch_sampler", "sampler")]
    return any(changed)


def _reseed_sampler(sampler: Any, data_seed: int) -> bool:
    fields = getattr(sampler, "__dict__", {})
    if not fields.get("shuffle", True):
        return False
    # DistributedSampler has `seed`; Accelerate's SeedableRandomSampler has `initial_seed`.
    names = [name for name in ("seed", "initial_seed") if isinstance(fields.get(name), int)]
    fields.update({name: derive_seed(fields[name], data_seed) for name in names})
    return _reseed_generator(sampler, data_seed) or bool(names)


def _reseed_generator(owner: Any, data_seed: int) -> bool:
    generator = getattr(owner, "generator", False)
    if generator is None:  # it would use the global generator, which resuming from a checkpoint overwrites
        seed = _next_seed(torch.default_generator, data_seed)
        owner.generator = torch.Generator(torch.get_default_device()).manual_seed(seed)
    elif isinstance(generator, torch.Generator):
        generator.manual_seed(_next_seed(generator, data_seed))
    else:
        return False
    return True


def _next_seed(generator: torch.Generator, data_seed: int) -> int:
    return derive_seed(int(torch.randint(SEEDS, (), generator=generator, device=generator.device)), data_seed)


def _reseed_stream(stream: Any, data_seed: int) -> bool:
    """A shuffled stream of the `datasets` library has a different order in each epoch, so offset its epochs."""
    splits = _stages(stream, "Skip", "Take")  # reshuffling before a split would move held-out rows into training
    if not _stages(stream, "BufferShuffled") or any(_stages(split, "BufferShuffled") for split in splits):
        return False
    stream.set_epoch = partial(_set_epoch, stream, data_seed)
    stream.set_epoch(stream.epoch)
    return True


def _set_epoch(stream: Any, offset: int, epoch: int) -> None:
    type(stream).set_epoch(stream, offset + epoch)


def _stages(stream: object, *kinds: str) -> list[Any]:
    stages = _nested(stream, "_ex_iterable", "ex_iterable", "ex_iterables")
    return [stage for stage in stages if type(stage).__name__.removesuffix("ExamplesIterable") in kinds]


def _nested(outer: object, *attributes: str) -> Iterator[Any]:
    """An object and everything that it wraps under these attribute names."""
    yield outer
    for name in attributes:
        if (inner := getattr(outer, "__dict__", {}).get(name)) is not None:
            for part in inner if name == "ex_iterables" else [inner]:
                yield from _nested(part, *attributes)
