"""Gives each worker its own data order and dropout masks, although all workers run one script with one seed.

Every new seed is derived from the previous seed (or generator state) and the worker's `data_seed`. Ranks that agreed
on an order before therefore still agree and partition it, and ranks that differed still differ.
"""

from __future__ import annotations

import copy
import hashlib
import logging
import random
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import islice
from numbers import Number
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, Sampler

log = logging.getLogger("anabranch.worker")

SEEDS = 2**31  # numpy takes 32 bits, and callers add an epoch or a rank
_TRIALS = 3  # seeds whose orders are compared; two may agree by chance on a tiny dataset
_BATCHES = 32  # compared per seed
_DEPTH = 3  # of nested containers that are searched for samplers


def derive_seed(*parts: object) -> int:
    """A seed below `SEEDS` that depends on all parts, and is the same in every process."""
    return int.from_bytes(hashlib.sha256(repr(parts).encode()).digest()[:8], "big") % SEEDS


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
        data_seed,
        "the data order and the global random generators" if changed else "the global random generators",
    )
    if not changed:
        log.warning(
            "the training data is not shuffled in a way that can be reseeded, so workers with the same data may "
            "train on identical batches. Use a random sampler (shuffle=True), shuffle the dataset with a new seed "
            "at every start, or give each worker its own data. If you have, pass reseed=False to the callback"
        )
    return changed


def reseed_globals(data_seed: int) -> None:
    """Reseed the generators behind dropout, masking and augmentation."""
    _reseed_host(data_seed)
    torch.manual_seed(torch.initial_seed())  # This passes the seed on to the accelerators.


def _reseed_host(data_seed: int) -> None:
    # Calling `seed` would make these two count as seeded by the script.
    random.setstate(random.Random(derive_seed(random.random(), data_seed)).getstate())
    numpy_seed = derive_seed(np.random.random(), data_seed)
    if isinstance(np.random.get_bit_generator(), np.random.MT19937):
        np.random.set_state(np.random.RandomState(numpy_seed).get_state())
    else:
        np.random.seed(numpy_seed)
    torch.default_generator.manual_seed(_next_seed(torch.default_generator, data_seed))


def reseed_loader(loader: object, data_seed: int) -> bool:
    """Reseed the sampler or the stream of a `DataLoader`. Returns whether that changes its order."""
    loader = getattr(loader, "base_dataloader", loader)  # Accelerate's wrapper
    if not isinstance(loader, DataLoader):
        return False
    _reseed_generator(loader, data_seed)  # seeds the loader's subprocesses
    if isinstance(loader.dataset, IterableDataset):
        return any(_reseed_stream(stream, data_seed) for stream in _nested(loader.dataset, "dataset"))
    if loader.batch_sampler is None:
        outer = loader.sampler
    else:
        outer = loader.batch_sampler
    changes = _depends_on_seed(outer, loader.dataset)
    _reseed_samplers(outer, data_seed)
    return changes


def _depends_on_seed(sampler: Any, dataset: object) -> bool:
    """Reseed copies of a sampler with several seeds, and compare the first batches that they yield."""
    owned = [value for part in _samplers(sampler) for value in getattr(part, "__dict__", {}).values()]
    data = [dataset, *(part for value in owned for part in _contents(value) if isinstance(part, Dataset))]
    orders = set()
    try:
        for seed in range(_TRIALS):
            with restored_globals():
                trial = copy.deepcopy(sampler, {id(part): part for part in data})
                _reseed_samplers(trial, seed)
                _reseed_host(seed)
                for part in _samplers(trial):
                    if hasattr(part, "set_epoch"):  # Trainers call it, and it may overwrite the new seed.
                        part.set_epoch(0)
                batches = islice(trial, _BATCHES)
                orders.add(repr([batch.tolist() if hasattr(batch, "tolist") else batch for batch in batches]))
    except Exception as error:  # A sampler may hold anything, such as an open file.
        log.warning("the data order cannot be verified: %s: %s", type(error).__name__, error)
        return False
    return len(orders) > 1


def global_states() -> tuple[Any, Any, Any]:
    """Return the states of the global generators of Python, NumPy and torch on the CPU."""
    return random.getstate(), np.random.get_state(), torch.get_rng_state()


def set_global_states(states: tuple[Any, Any, Any]) -> None:
    of_python, of_numpy, of_torch = states
    if isinstance(of_numpy, tuple):  # NumPy reads the 624 words one by one, which is much faster from a list.
        of_numpy = (of_numpy[0], of_numpy[1].tolist(), *of_numpy[2:])
    random.setstate(of_python)
    np.random.set_state(of_numpy)
    torch.set_rng_state(of_torch)


@contextmanager
def restored_globals() -> Iterator[None]:
    """Undo the block's use of the global generators on the host."""
    states = global_states()
    try:
        yield
    finally:
        set_global_states(states)


def _samplers(outer: object) -> Iterator[Any]:
    """Yield a sampler and all samplers inside it, each once, also those in lists, tuples and dictionaries."""
    found = [outer]
    seen = {id(outer)}
    for sampler in found:
        yield sampler
        for name, value in getattr(sampler, "__dict__", {}).items():
            named = "sampler" in name.lower()  # Batch samplers need not inherit from `Sampler`.
            for part in _contents(value):
                is_sampler = isinstance(part, Sampler) or "Sampler" in type(part).__name__
                if (is_sampler or (named and hasattr(part, "__iter__"))) and id(part) not in seen:
                    seen.add(id(part))
                    found.append(part)


def _contents(value: object, depth: int = _DEPTH) -> Iterator[Any]:
    """Yield the value, or what a container holds."""
    if not isinstance(value, list | tuple | dict):
        yield value
        return
    items = value.values() if isinstance(value, dict) else value
    if depth and not all(isinstance(item, Number | str) for item in islice(items, _BATCHES)):  # not indices
        for item in items:
            yield from _contents(item, depth - 1)


def _reseed_samplers(outer: object, data_seed: int) -> None:
    for sampler in _samplers(outer):
        _reseed_sampler(sampler, data_seed)


def _reseed_sampler(sampler: Any, data_seed: int) -> None:
    fields = getattr(sampler, "__dict__", {})
    if not fields.get("shuffle", True):
        return
    for name, value in fields.items():
        # DistributedSampler has `seed`; Accelerate's SeedableRandomSampler has `initial_seed`.
        if type(value) is int and (name.rpartition("_")[2] == "seed" or name == "random_state"):
            fields[name] = derive_seed(value, data_seed)
        elif name != "generator" or not isinstance(value, torch.Generator):
            for part in _contents(value):
                _reseed_if_generator(part, data_seed)
    _reseed_generator(sampler, data_seed)


def _reseed_if_generator(value: object, data_seed: int) -> None:
    if isinstance(value, np.random.Generator):
        seed = derive_seed(value.random(), data_seed)
        value.bit_generator.state = type(value.bit_generator)(seed).state
    elif isinstance(value, np.random.RandomState | random.Random):
        value.seed(derive_seed(value.random(), data_seed))
    elif isinstance(value, torch.Generator):
        value.manual_seed(_next_seed(value, data_seed))


def _reseed_generator(owner: Any, data_seed: int) -> None:
    generator = getattr(owner, "generator", False)
    if generator is None:  # it would use the global generator, which resuming from a checkpoint overwrites
        seed = _next_seed(torch.default_generator, data_seed)
        owner.generator = torch.Generator(torch.get_default_device()).manual_seed(seed)
    elif isinstance(generator, torch.Generator):
        generator.manual_seed(_next_seed(generator, data_seed))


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
        inner = getattr(outer, "__dict__", {}).get(name)
        if inner is not None:
            parts = inner if name == "ex_iterables" else [inner]
            for part in parts:
                yield from _nested(part, *attributes)
