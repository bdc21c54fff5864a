"""Notes whether a script has seeded torch before it creates its `Trainer`, which then sets a seed of its own."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from weakref import WeakSet

from anabranch.workers.session import generators

TRAINERS_SEED = 42  # the default of `TrainingArguments.seed`

_seeded: WeakSet[Any] = WeakSet()


def note_seed(initialize: Callable[[], None], trainer: Any) -> None:
    """Run the Trainer's constructor, and note whether the script had seeded torch before it."""
    was_seeded = generators.is_torch_seeded()
    if was_seeded:
        _seeded.add(trainer)
    initialize()
    if not was_seeded and trainer.args.seed == TRAINERS_SEED:  # Some trainers add the rank to it.
        generators.default_seeds.update([TRAINERS_SEED, TRAINERS_SEED + trainer.args.process_index])


def has_own_seed(trainer: Any) -> bool:
    return trainer in _seeded
