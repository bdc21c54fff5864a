"""Lets several workers' copies of Prodigy (Mishchenko and Defazio 2023) act as one.

Prodigy is Adam with a rate `d` that it tunes itself, and only ever raises. Each worker reports its own, and raises it
to half of the median that the host announces, or the batches of a worker with a tiny `d` would have no effect.
"""

from __future__ import annotations

import math
from typing import Any

_SETTINGS = frozenset({"d", "d_max", "d_numerator", "k", "betas", "use_bias_correction"})
LEAST_SHARE = 0.5  # of the median. Raising all workers to the median itself would give a higher mean than alone.
MAX_RATE = 1e9  # A diverged worker must still send valid messages.


def is_prodigy(optimizer: Any) -> bool:
    """Whether this is the optimizer of the package prodigyopt, or a copy of it."""
    return type(optimizer).__name__ == "Prodigy" and optimizer.param_groups[0].keys() >= _SETTINGS


def raise_tuned_rate(optimizer: Any, rate: float) -> None:
    if rate:
        for group in optimizer.param_groups:
            group["d"] = max(group["d"], LEAST_SHARE * rate)
            group["d_max"] = max(group["d_max"], group["d"])


class TunedRate:
    """Reads the rate that a Prodigy optimizer has tuned. It is a Python number, so nothing waits for a device."""

    def __init__(self, optimizer: Any) -> None:
        self._optimizer = optimizer
        self._missed_steps: float | None = None

    @property
    def own(self) -> float:
        rate = float(self._optimizer.param_groups[0]["d"])
        return rate if rate < MAX_RATE else 0.0

    def late_start_factor(self, job_step: float) -> float:
        """Return the factor on the rate of a worker that has begun after the others. Call it before each step.

        Without bias correction, a new average of squared gradients is too small, which lengthens the steps up to
        sixfold. A late worker must not go through that again.
        """
        group = self._optimizer.param_groups[0]
        if self._missed_steps is None:
            self._missed_steps = max(0.0, job_step - group["k"])
        if group["use_bias_correction"]:
            return 1.0
        memory = group["betas"][1]
        own_steps = max(0.0, job_step - self._missed_steps)
        return math.sqrt((1 - memory ** (own_steps + 1)) / (1 - memory ** (job_step + 1)))
