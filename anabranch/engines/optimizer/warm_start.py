"""Gives a script that joins a job with local steps the optimizers' state of a worker that has trained it."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from anabranch._util.system.memory import installed_bytes
from anabranch.engines.optimizer.scalers import HiddenScalers
from anabranch.engines.optimizer.scaling import Scaling
from anabranch.identity.script import Script
from anabranch.workers.model.optimizer_copies import Optimizers, inner, optimizers_of
from anabranch.workers.muon import Muon
from anabranch.workers.session.controls import Controls

# For each parameter. A worker has two copies of Adam's state while it sends that, and so has a host on its machine.
COPY_MEMORY_BYTES = 32


def is_too_large_to_copy(parameters: int) -> bool:
    """Whether main memory may lack the room to send the optimizer's state of so many parameters."""
    return COPY_MEMORY_BYTES * parameters > installed_bytes() / 2


def is_wanted(script: Script, optimizers: Optimizers) -> bool:
    """Whether this script should ask for a peer's state. A site's state would tell the others about its data."""
    own = [inner(optimizer) for optimizer in optimizers_of(optimizers)]
    size = sum(one.numel() for optimizer in own for group in optimizer.param_groups for one in group["params"])
    has_resumed = any(optimizer.state for optimizer in own)
    is_possible = any(map(_has_state, own)) and all(map(_is_known, own)) and not is_too_large_to_copy(size)
    return is_possible and not (has_resumed or script.own_data)


def _is_known(optimizer: torch.optim.Optimizer) -> bool:
    """Others may keep a part of their state in attributes or, like Prodigy, in groups, which do not travel."""
    kind = type(optimizer)
    return kind is Muon or (kind.__module__.startswith("torch.optim.") and kind is not torch.optim.LBFGS)


def _has_state(optimizer: torch.optim.Optimizer) -> bool:
    return type(optimizer) is not torch.optim.SGD or any(group["momentum"] for group in optimizer.param_groups)


def attach(controls: Controls, scalers: HiddenScalers, scalings: Sequence[Scaling]) -> None:
    """Let these states travel with the optimizers', and load those that have arrived from a peer."""
    controls.attached.attach("gradient scalers", scalers)
    for number, scaling in enumerate(scalings, 1):
        controls.attached.attach(f"corrections of optimizer {number}", scaling)
