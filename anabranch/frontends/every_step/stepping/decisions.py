"""Keeps the workers' learning rates equal, although a script may set them from what it has measured itself."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import wraps
from typing import Any

from torch.optim.lr_scheduler import ReduceLROnPlateau

from anabranch.frontends.every_step.membership.catching_up import CatchUp
from anabranch.job.facts import JobFacts
from anabranch.workers.common.patching import replace

PLATEAU_WAIT_S = 5.0  # A worker that has missed batches waits so long for the value of one that has not.


def share_plateau_metrics(
    facts: JobFacts, is_ours: Callable[[Any], bool], catch_up: CatchUp, stack: ExitStack
) -> None:
    """Give the plateau schedulers of all workers the value that the first training worker has got."""
    step = ReduceLROnPlateau.step
    calls = 0
    missed_batches = catch_up.missed_batches

    @wraps(step)
    def agreed_step(scheduler: ReduceLROnPlateau, metrics: Any, *args: Any, **named: Any) -> None:
        nonlocal calls, missed_batches
        if is_ours(scheduler.optimizer):
            calls += 1
            key = f"plateau 0, call {calls}"
            if catch_up.missed_batches > missed_batches:  # A spare's training loss is that of one repeated batch.
                missed_batches = catch_up.missed_batches
                facts.awaited(key, PLATEAU_WAIT_S)
            metrics = facts.agree(key, float(metrics))
        step(scheduler, metrics, *args, **named)

    replace(stack, ReduceLROnPlateau, "step", agreed_step)
