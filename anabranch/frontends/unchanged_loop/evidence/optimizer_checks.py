"""Finds updates that a suppressed step would hold back, or that no step of the model's optimizers makes."""

from __future__ import annotations

from collections import Counter
from weakref import WeakKeyDictionary

import torch

from anabranch.frontends.unchanged_loop.evidence.obstacles import Evidence, Obstacle

MAX_RATE_CHANGES = 2


class OptimizerChecks:
    """Detects weight updates outside the optimizers' steps. Call `before_step` and `after_step` around each step."""

    def __init__(self, evidence: Evidence) -> None:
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


def _plain_rates(optimizer: torch.optim.Optimizer) -> list[float]:
    """Reading a rate in a tensor would wait for its device."""
    return [group["lr"] for group in optimizer.param_groups if isinstance(group.get("lr"), float)]
