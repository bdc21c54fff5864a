"""The arguments of `anabranch.share`, once they are checked, and the description of the job that they make."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch

from anabranch.hook.options import with_launch_options
from anabranch.identity.script import Script
from anabranch.inspection.captured_values import project_code
from anabranch.workers.model.tensors import is_sharded


@dataclass(frozen=True)
class ShareSetup:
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
    except TypeError, NotImplementedError:  # The loader of a stream has the method, but no length.
        return 0


def is_function(data: Any) -> bool:
    return callable(data) and not hasattr(data, "__iter__")


def script_of(setup: ShareSetup, loader: Any, *, divisible: bool) -> Script:
    seed = torch.initial_seed()
    return Script(
        loader,
        setup.steps,
        min(setup.accumulation, setup.epoch_batches or setup.accumulation),
        divisible=divisible and not setup.draws,
        # The gradients of a sharded model bypass the hooks that make up for missing micro-batches.
        whole_steps=setup.accumulation > 1 and any(map(is_sharded, setup.model.parameters())),
        own_data=with_launch_options(own_data=False)["own_data"],
        seed=seed % 2**31,
        is_seeded=seed < 2**32,  # Unless the script sets it, torch draws one of 64 bits.
        start=setup.start,
        strict=True,
        holds={"the loop": project_code(), "the scheduler": setup.schedulers, "the average": setup.averages},
        draws=setup.data if setup.draws else None,
    )
