"""Checks that a `Trainer`'s step changes only the weights, before the job may replace several steps by a long one.

A warm-up that the model counts itself, or BatchNorm's statistics, would otherwise advance more slowly than alone.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from anabranch.frontends.huggingface.own_code import has_plain_steps
from anabranch.frontends.unchanged_loop.evidence.module_state import ModuleState
from anabranch.identity.trials.snapshot import StateSnapshot
from anabranch.job.optimizer.stride_evidence import StrideEvidence
from anabranch.job.worker import JobWorker
from anabranch.workers.common.patching import wrap

log = logging.getLogger("anabranch.worker")

FIRST_CHECK = 8  # The micro-batches before this one may fill caches.
CHECK_FACTOR = 4  # Each check comes so many times later than the last.


def watch_steps(trainer: Any, worker: JobWorker, stack: ExitStack) -> None:
    """Call this before `MicroSteps` wraps `training_step`, so that only real micro-batches are watched."""
    evidence = worker.stride_evidence
    if evidence is None:
        return
    if not has_plain_steps(trainer, worker.optimizer_step.optimizers[0]):
        log.info("this worker takes no long strides, because the script's own code may count on every step")
        return
    wrap(stack, trainer, "training_step", _StepWatcher(trainer, worker, evidence).training_step)


class _StepWatcher:
    def __init__(self, trainer: Any, worker: JobWorker, evidence: StrideEvidence) -> None:
        self._trainer = trainer
        self._worker = worker
        self._evidence = evidence
        self._micro_batches = 0
        self._next_check = FIRST_CHECK

    def training_step(self, original: Callable[..., Any], *args: Any, **named: Any) -> Any:
        self._micro_batches += 1
        if self._micro_batches != self._next_check:
            return original(*args, **named)
        self._worker.discard_step_time()
        self._evidence.may_skip_steps = False
        model = self._trainer.model
        snapshot = StateSnapshot({"the model": model})
        modules = ModuleState(model)  # The snapshot takes the attributes of a library's modules for caches.
        loss = original(*args, **named)
        changes = [snapshot.change(), *ModuleState(model).changes_since(modules), self._possible_teacher()]
        change = next(filter(None, changes), "")
        if change or snapshot.obstacle:
            reason = snapshot.obstacle or f"a step may change {change}"
            log.info("this worker takes no long strides, because %s", reason)
        else:
            self._evidence.may_skip_steps = True
            self._next_check *= CHECK_FACTOR
        return loss

    def _possible_teacher(self) -> str:
        """Name a parameter without a gradient. The script's own model may update it unseen, through `.data`."""
        is_standard_model = self._worker.script.divisible is True
        if is_standard_model:
            return ""
        return next((name for name, one in self._trainer.model.named_parameters() if one.grad is None), "")
