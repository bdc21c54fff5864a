"""Applies `trainers/step_checks.py` to a `Trainer`."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from anabranch.engines.job_worker.worker import JobWorker
from anabranch.frontends.huggingface.own_code import has_plain_steps
from anabranch.frontends.trainers import step_checks
from anabranch.workers.common.patching import wrap


def watch_steps(trainer: Any, worker: JobWorker, stack: ExitStack) -> None:
    """Call this before `MicroSteps` wraps `training_step`, so that only real micro-batches are watched."""
    if worker.stride_evidence is None:
        return
    if not has_plain_steps(trainer, worker.optimizer_step.optimizers[0]):
        step_checks.explain(step_checks.OWN_CODE)
        return
    checks = step_checks.StepChecks(trainer.model, worker, worker.stride_evidence)

    def training_step(original: Callable[..., Any], *args: Any, **named: Any) -> Any:
        if not checks.count_batch():
            return original(*args, **named)
        with checks.watching():
            loss = original(*args, **named)
        checks.conclude(is_standard_model=worker.script.divisible is True)
        return loss

    wrap(stack, trainer, "training_step", training_step)
