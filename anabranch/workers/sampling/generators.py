"""Random generators whose states are in force only while a sampler or a stream is read."""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from functools import lru_cache
from typing import Any

import numpy as np
import torch

from anabranch.workers.data_order import global_states, set_global_states


def is_generator(value: object) -> bool:
    """Whether it is a generator that can be seeded. `random.SystemRandom` is not."""
    return isinstance(value, torch.Generator | np.random.Generator | np.random.RandomState) or (
        type(value) is random.Random
    )


def seed_generator(generator: Any, seed: int) -> None:
    """Seed it in place, because several objects may share it."""
    if isinstance(generator, torch.Generator):
        generator.manual_seed(seed)
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = type(generator.bit_generator)(seed).state
    elif isinstance(generator, np.random.RandomState):
        kind = getattr(np.random, state_of(generator)["bit_generator"])
        generator.set_state(state_of(np.random.RandomState(kind(seed))))
    else:
        generator.seed(seed)


def state_of(generator: Any) -> Any:
    """Return the state of a generator of NumPy, torch or `random`, for `set_state`."""
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    if isinstance(generator, np.random.RandomState):
        return generator.get_state(legacy=False)
    if isinstance(generator, random.Random):
        return generator.getstate()
    return generator.get_state()


def set_state(generator: Any, state: Any) -> None:
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    elif isinstance(generator, random.Random):
        generator.setstate(state)
    else:
        generator.set_state(state)


class PrivateGenerators:
    """Private states of the CPU's global random generators and of further ones, in force only within `used`."""

    def __init__(self, seed: int, further: Mapping[Any, int] | None = None) -> None:
        """`further` maps each of those generators to its own seed."""
        self._globals = seeded_states(seed)
        self._further: dict[Any, Any] = {}
        for generator, own_seed in (further or {}).items():
            usual = state_of(generator)
            seed_generator(generator, own_seed)
            self._further[generator] = state_of(generator)
            set_state(generator, usual)

    @contextmanager
    def used(self) -> Iterator[None]:
        """Put these states in force during the block, and the script's own again afterwards."""
        self.swap()
        try:
            yield
        finally:
            self.swap()

    def swap(self) -> None:
        """Exchange the states that are in force for the ones that this object holds."""
        # A further generator may be a global one too, so all states are read before any is written.
        states = self._globals
        further = self._further
        self._globals = global_states()
        self._further = {generator: state_of(generator) for generator in further}
        set_global_states(states)
        for generator, state in further.items():
            set_state(generator, state)


@lru_cache(maxsize=16)  # A few seeds recur, and their states are only read.
def seeded_states(seed: int) -> Any:
    """Return the states that the host's global generators have with this seed, for `set_global_states`."""
    torch_state = torch.Generator().manual_seed(seed).get_state()
    return random.Random(seed).getstate(), np.random.RandomState(seed).get_state(), torch_state


def seeded(seed: int) -> AbstractContextManager[None]:
    """Seed the global generators on the host during the block, and restore them afterwards."""
    return PrivateGenerators(seed).used()
