"""Ends the common random start of a launch when a worker begins to train.

The host knows the seed with which `launch` makes the machines alike, so no draw of a training may follow from it.
A generator that the script has not seeded gets this machine's entropy, as it has when the script runs alone.
"""

from __future__ import annotations

import os
import random
import secrets
import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager

import numpy as np
import torch

from anabranch.hook.startup.sitecustomize import IN_TRAINING
from anabranch.workers.data_order import derive_seed, reseed_globals, restored_globals

#: Seeds that a library has given to torch, although the script has chosen none.
default_seeds: set[int] = set()


def is_torch_seeded() -> bool:
    """Unless the script sets torch's seed, it has 64 bits."""
    return torch.initial_seed() < 2**32


def new_data_seed(*parts: object) -> int:
    """The host knows all `parts`, so only a script that has chosen a seed gets a result that can be repeated."""
    if is_torch_seeded() and torch.initial_seed() not in default_seeds:
        return derive_seed(*parts)
    return derive_seed(secrets.token_bytes())


def reseed_unseeded(data_seed: int) -> None:
    """Give an independent loop its own draws for good, unless it has seeded them."""
    os.environ[IN_TRAINING] = "1"
    unseeded = _unseeded()
    if not is_torch_seeded():  # The script may have drawn this seed, and given it to all of its ranks.
        torch.manual_seed(2**32 + derive_seed(torch.initial_seed(), data_seed))
    _add_entropy(unseeded)


@contextmanager
def training_draws(data_seed: int, *, reseed: bool = True, own_data: bool = False) -> Iterator[None]:
    """Give this worker its own draws during the block. Afterwards all workers draw the same numbers again, as a
    script's next stage needs for its split and its new model.

    Args:
        data_seed: The session's `data_seed`.
        reseed: Whether to mix it into the generators that the script has seeded.
        own_data: Keeps the unseeded generators private after the block too.
    """
    unseeded = _unseeded()
    of_gpus = torch.cuda.get_rng_state_all() if torch.cuda.is_initialized() else []  # type: ignore[no-untyped-call]
    os.environ[IN_TRAINING] = "1"
    try:
        with restored_globals():
            if reseed:
                reseed_globals(data_seed)
            _add_entropy(unseeded)
            yield
    finally:
        os.environ.pop(IN_TRAINING, None)
        torch.cuda.set_rng_state_all(of_gpus)
        if own_data:
            _add_entropy(unseeded)


def _unseeded() -> set[str]:
    """Name the global generators that the script has not seeded. `sitecustomize` keeps the record."""
    first_seeds = vars(sys).get("anabranch_first_seeds", {})
    names = set()
    if "random" in first_seeds:
        names.add("random")
    if np.random.get_bit_generator().seed_seq is not None:  # `seed` drops it.
        names.add("numpy")
    if torch.initial_seed() == first_seeds.get("torch"):
        names.add("torch")
    return names


def _add_entropy(names: Collection[str]) -> None:
    """The generators still count as unseeded afterwards."""
    if "random" in names:
        random.setstate(random.Random().getstate())
    if "numpy" in names:
        kind = type(np.random.get_bit_generator())
        np.random.set_state(np.random.RandomState(kind()).get_state(legacy=False))
    if "torch" in names:
        torch.manual_seed(2**63 + secrets.randbits(63))  # This reaches every device.
