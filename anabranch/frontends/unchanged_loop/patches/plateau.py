"""Replaces the metric that a `ReduceLROnPlateau` gets."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import wraps
from typing import Any

from torch.optim.lr_scheduler import ReduceLROnPlateau

from anabranch.workers.common.patching import replace


def replace_plateau_metrics(metric_for: Callable[[Any, Any], Any], stack: ExitStack) -> None:
    """`metric_for` gets the scheduler's optimizer and the script's metric, until `stack` closes."""
    step = ReduceLROnPlateau.step

    @wraps(step)
    def replacing_step(scheduler: ReduceLROnPlateau, metrics: Any, *args: Any, **named: Any) -> None:
        step(scheduler, metric_for(scheduler.optimizer, metrics), *args, **named)

    replace(stack, ReduceLROnPlateau, "step", replacing_step)
