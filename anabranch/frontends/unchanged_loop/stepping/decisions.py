"""Keeps the workers' learning rates equal, although a script may set them from what it has measured itself."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from anabranch.engines.facts import JobFacts
from anabranch.frontends.unchanged_loop.catching_up import CatchUp
from anabranch.frontends.unchanged_loop.evidence.obstacles import Evidence, Obstacle
from anabranch.frontends.unchanged_loop.patches.optimizer_steps import replace_plateau_metrics
from anabranch.frontends.unchanged_loop.tracking.modes import ScriptMode

TOLERANCE = 0.02  # Two GPUs or two moving averages may differ so much in a validation.
PLATEAU_WAIT_S = 5.0  # A worker that has missed batches waits so long for the value of one that has not.


def share_plateau_metrics(
    facts: JobFacts,
    is_ours: Callable[[Any], bool],
    catch_up: CatchUp,
    mode: ScriptMode,
    evidence: Evidence,
    stack: ExitStack,
) -> None:
    """Give the plateau schedulers of all workers the value that the first training worker has got.

    A training loss over one worker's batches is noisier than alone, and would lower the rate too early.
    """
    calls = 0
    missed_batches = catch_up.missed_batches

    def agreed_metric(optimizer: Any, metric: Any) -> Any:
        nonlocal calls, missed_batches
        if not is_ours(optimizer):
            return metric
        calls += 1
        key = f"plateau 0, call {calls}"
        if catch_up.missed_batches > missed_batches:  # A spare's training loss is that of one repeated batch.
            missed_batches = catch_up.missed_batches
            facts.awaited(key, PLATEAU_WAIT_S)
            return facts.agree(key, float(metric))
        agreed = facts.agree(key, float(metric))
        if not mode.is_evaluating or abs(agreed - float(metric)) > TOLERANCE * abs(agreed):
            evidence.refuse(Obstacle.PLATEAU)
        return agreed

    replace_plateau_metrics(agreed_metric, stack)
