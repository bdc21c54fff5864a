"""Notes whether a script has seeded torch before it creates its `Trainer`, which then sets a seed of its own."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from weakref import WeakSet

import torch

_seeded: WeakSet[Any] = WeakSet()


def note_seed(initialize: Callable[[], None], trainer: Any) -> None:
    if torch.initial_seed() < 2**32:  # Unless the script sets it, the seed has 64 bits.
        _seeded.add(trainer)
    initialize()


def has_own_seed(trainer: Any) -> bool:
    return trainer in _seeded
