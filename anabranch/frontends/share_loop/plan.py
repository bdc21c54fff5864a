"""The arguments of `anabranch.share`, once they are checked."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch


@dataclass(frozen=True)
class LoopPlan:
    """The validated arguments of `anabranch.share`, which documents most fields."""

    model: torch.nn.Module
    optimizers: list[torch.optim.Optimizer]
    data: Any
    steps: int
    epoch_batches: int  # 0 if the data has no length
    accumulation: int
    start: int
    every: int | None
    schedulers: list[Any]
    averages: list[Any]
    state: dict[str, Any]
    is_in_epochs: bool  # Its length was given as a whole number of them.

    @property
    def epoch_steps(self) -> int:
        return -(-self.epoch_batches // self.accumulation)

    @property
    def draws(self) -> bool:
        """Whether the data is a function that returns a random batch."""
        return is_function(self.data)

    @property
    def epochs(self) -> range:
        """The epochs that are left, if the data has a length."""
        return range(self.start // self.epoch_steps, -(-self.steps // self.epoch_steps))


def length_of(data: Any) -> int:
    """Return the micro-batches that an epoch has now, or 0 if the data has no length."""
    try:
        return len(data)
    except (TypeError, NotImplementedError):  # The loader of a stream has the method, but no length.
        return 0


def is_function(data: Any) -> bool:
    return callable(data) and not hasattr(data, "__iter__")
