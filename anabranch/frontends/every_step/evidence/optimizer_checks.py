"""Finds updates that a suppressed step would hold back, or that no step of the model's optimizers makes."""

from __future__ import annotations

from collections import Counter
from weakref import WeakKeyDictionary

import torch

from anabranch.frontends.every_step.evidence.obstacles import Evidence, Obstacle
from anabranch.frontends.every_step.states import Shortcuts

MAX_RATE_CHANGES = 2


class OptimizerChecks:
    """Call `before_step` and `after_step` around the step of each of the job's optimizers."""

    def __init__(self, evidence: Evidence, parameters: list[torch.Tensor]) -> None:
        self._parameters = parameters
        self._evidence = evidence
        self._rates: list[float] = []
        self._rate_changes: Counter[int] = Counter()
        self._first_steps: WeakKeyDictionary[torch.optim.Optimizer, int] = WeakKeyDictionary()

    def before_step(self, optimizer: torch.optim.Optimizer) -> None:
        self._rates = _plain_rates(optimizer)

    def after_step(self, optimizer: torch.optim.Optimizer) -> None:
        self._rate_changes[id(optimizer)] += _plain_rates(optimizer) != self._rates
        if self._rate_changes[id(optimizer)] >= MAX_RATE_CHANGES:
            self._evidence.refuse(Obstacle.OWN_SCHEDULE, f"`{type(optimizer).__name__}`")

    def note_other_optimizer(self, optimizer: torch.optim.Optimizer, step: int) -> None:
        """It changes plain tensors. An attack needs one for a single batch, but a learned temperature keeps it."""
        if self._first_steps.setdefault(optimizer, step) < step - 1:
            self._evidence.refuse(Obstacle.OWN_UPDATES, f"`{type(optimizer).__name__}`")

    def check_gradient_hooks(self) -> None:
        """Call this after a real pass in which no optimizer has stepped. A hook that frees a gradient has used it."""
        if self._evidence.shortcuts is not Shortcuts.UNPROVEN:
            return
        hooked = [one for one in self._parameters if one.requires_grad and one._post_accumulate_grad_hooks]
        if hooked and all(parameter.grad is None for parameter in hooked):
            self._evidence.refuse(Obstacle.OWN_UPDATES, "a gradient hook")


def _plain_rates(optimizer: torch.optim.Optimizer) -> list[float]:
    """Reading a rate in a tensor would wait for its device."""
    return [group["lr"] for group in optimizer.param_groups if isinstance(group.get("lr"), float)]
