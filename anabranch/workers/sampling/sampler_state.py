"""Finds what a sampler holds: the samplers within it, its random generators, and the lists that it may shuffle."""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Iterator
from typing import Any

import numpy as np
from torch.utils.data import DataLoader, Dataset, Sampler

from anabranch.workers.data_order import derive_seed
from anabranch.workers.sampling.generators import is_generator

SEARCHED = 4096  # elements up to which a container is searched for further ones


def nested(sampler: Any) -> Iterator[Any]:
    """Yield a sampler and those that it wraps."""
    yield sampler
    for name in ("batch_sampler", "sampler"):
        inner = getattr(sampler, "__dict__", {}).get(name)
        if inner is not None:
            yield from nested(inner)


def set_epoch(sampler: Any, epoch: int) -> None:
    """Tell the epoch to the sampler and to those that it wraps, as far as they take one."""
    for part in nested(sampler):
        if callable(getattr(part, "set_epoch", None)):
            part.set_epoch(epoch)


class SamplerState:
    """A restorable copy of a sampler's attributes and containers, without its dataset."""

    def __init__(self, sampler: Any, dataset: object) -> None:
        self._sampler = sampler
        self._generators: list[Any] = []
        self._attributes: list[dict[str, Any]] = []
        self._saved: list[tuple[Any, Any]] = []  # each container with its shallow copy
        seen = {id(dataset)}
        waiting = deque([sampler])
        while waiting:
            value = waiting.popleft()
            if id(value) not in seen:
                seen.add(id(value))
                waiting.extend(self._note(value))

    def _note(self, value: Any) -> list[Any]:
        """Return the values within this one."""
        if is_generator(value):
            self._generators.append(value)
        elif isinstance(value, list | dict | deque | tuple):
            if not isinstance(value, tuple):
                self._saved.append((value, dict(value) if isinstance(value, dict) else list(value)))
            if len(value) <= SEARCHED:
                return list(value.values() if isinstance(value, dict) else value)
        elif type(value) is np.ndarray:
            if value.ndim == 1 and value.flags.writeable:  # Other arrays are data, which may be huge.
                self._saved.append((value, copy.copy(value)))
        elif hasattr(value, "__dict__") and (value is self._sampler or _is_sampler(value)):
            self._attributes.append(vars(value))
            return [vars(value)]
        return []

    def seeds(self, seed: int) -> dict[Any, int]:
        """Give each generator a seed. Torch's usual attribute gets `seed` itself, as in every release."""
        usual = [getattr(part, "__dict__", {}).get("generator") for part in nested(self._sampler)]
        return {
            generator: seed if any(generator is other for other in usual) else derive_seed(seed, number)
            for number, generator in enumerate(self._generators)
        }

    def counters(self) -> list[int]:
        """Return the current values of the integer attributes."""
        return [value for attributes in self._attributes for value in attributes.values() if type(value) is int]

    def restore(self) -> None:
        """Write in place, because the script may hold the same containers."""
        for container, saved in self._saved:
            if isinstance(container, dict):
                for key in container.keys() - saved.keys():
                    del container[key]
                for key, value in saved.items():
                    if key not in container or container[key] is not value:
                        container[key] = value
            elif isinstance(container, deque):
                container.clear()
                container.extend(saved)
            else:
                container[:] = saved


def _is_sampler(value: Any) -> bool:
    """A batch sampler need not inherit from `Sampler`. An iterable that can also be indexed is rather data."""
    if isinstance(value, type | Dataset | DataLoader):
        return False
    return isinstance(value, Sampler) or (
        hasattr(type(value), "__iter__") and not hasattr(type(value), "__getitem__")
    )
