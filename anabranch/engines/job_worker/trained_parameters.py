"""Stops a script that begins to train a parameter which the run does not synchronize.

Each worker would otherwise end with its own version of a backbone that a hook has unfrozen.
"""

from __future__ import annotations

from collections.abc import Container

import torch

from anabranch.engines.optimizer.step import OptimizerStep
from anabranch.engines.refusal import refuse
from anabranch.workers.model.selection import ALSO_SYNC_VARIABLE
from anabranch.workers.model.tensors import plain_name, reshard, unwrapped


class TrainedParameters:
    """The parameters that a job synchronizes. Construct it when the worker has joined."""

    def __init__(self, model: torch.nn.Module, optimizer_step: OptimizerStep, names: Container[str]) -> None:
        """`names` are those of the run's tensors, which may still be frozen."""
        reshard(model)
        self._model = unwrapped(model)
        self._optimizer_step = optimizer_step
        named = self._model.named_parameters()
        parameters: list[torch.Tensor] = [
            one for name, one in named if one.requires_grad or plain_name(name) in names
        ]
        parameters += [parameter for parameter in optimizer_step.parameters() if parameter.requires_grad]
        self._by_id = {id(parameter): parameter for parameter in parameters}

    def __contains__(self, parameter: object) -> bool:
        return id(parameter) in self._by_id

    def check(self) -> None:
        """Call this after the script may have unfrozen, added or replaced some."""
        for parameter in self._optimizer_step.parameters():
            if id(parameter) not in self._by_id and parameter.requires_grad and parameter.numel():
                names = (f"`{name}`" for name, other in self._model.named_parameters() if other is parameter)
                refuse(
                    f"the script has begun to train {next(names, 'a new parameter')}, which the run does not "
                    "synchronize. Create all layers before the training, and name those that are unfrozen later with "
                    f"also_sync= or in {ALSO_SYNC_VARIABLE}"
                )
                return
