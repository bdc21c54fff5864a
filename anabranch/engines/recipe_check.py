"""Decides whether several workers may make local steps, which change a training in ways that depend on its recipe.

The quality benchmark shows the script's own model only for plain recipes: Adam, SGD or Prodigy train weights in
float32 with dense gradients, and nothing else changes the model. Any other job needs the script's own steps, so it
trains in lockstep or on one worker. A user who sets `job.method = "local"` overrules that.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from anabranch.engines import meeting, method
from anabranch.engines.optimizer.prodigy import is_prodigy
from anabranch.engines.optimizer.response import steps_like_adam
from anabranch.engines.pretraining import PretrainingCheck
from anabranch.workers.model.optimizer_copies import inner
from anabranch.workers.session.controls import Controls

_HALF_PRECISION = (torch.bfloat16, torch.float16)


class RecipeCheck:
    """Watches a script for anything that speaks against local steps, since it may begin to prune hours later.

    Attributes:
        pretraining: Finds out whether local steps need another merge rule.
    """

    def __init__(self, controls: Controls, model: torch.nn.Module, optimizers: Sequence[Any]) -> None:
        self._controls = controls
        self._doubt = ""
        self.pretraining = PretrainingCheck(model, optimizers)
        if not self._is_overruled:
            self._doubt = doubt_at_start(model, [inner(optimizer) for optimizer in optimizers])
        if not (self._is_overruled or self._doubt):
            controls.weight_checks.watch_own_writes()

    @property
    def _is_overruled(self) -> bool:
        return method.setting_of(self._controls) == "local"

    def observe(self, batch: Any) -> None:
        """Take in a batch that this worker trains, or the arguments that the model gets for it."""
        self.pretraining.observe(batch, len(meeting.training_workers(self._controls)))

    def doubt(self) -> str:
        """Say why the job needs the script's own steps, or return "". It completes "the script …"."""
        if self._is_overruled:
            return ""
        if not self._doubt and (written := self._controls.weight_checks.own_writes()):
            self._doubt = f"changes its {written} outside its optimizer's step"
        return self._doubt


def doubt_at_start(model: torch.nn.Module, optimizers: Sequence[torch.optim.Optimizer]) -> str:
    """Like `RecipeCheck.doubt`, for what shows before any step."""
    for optimizer in optimizers:
        if not (isinstance(optimizer, torch.optim.SGD) or is_prodigy(optimizer) or steps_like_adam(optimizer)):
            return f"trains with {type(optimizer).__name__}"
    groups = (group for optimizer in optimizers for group in optimizer.param_groups)
    trained = [parameter for group in groups for parameter in group["params"] if parameter.requires_grad]
    if any(parameter.dtype in _HALF_PRECISION for parameter in trained):
        return "trains weights in half precision"
    tables = [module for module in model.modules() if getattr(module, "sparse", False) is True]
    if any(parameter.requires_grad for table in tables for parameter in table.parameters()):
        return "has sparse gradients"
    return ""
