"""Checks that a `Trainer`'s step changes only the weights, before the job may replace several steps by a long one.

A warm-up that the model counts itself, or BatchNorm's statistics, would otherwise advance more slowly than alone.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from anabranch.frontends.huggingface.own_code import has_plain_steps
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
    is_standard_model = worker.script.divisible is True
    # A snapshot misses a write through a parameter's `.data`, by which models update their frozen teachers.
    may_have_teacher = not is_standard_model and not all(one.requires_grad for one in trainer.model.parameters())
    if may_have_teacher or not has_plain_steps(trainer, worker.optimizer_step.optimizers[0]):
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
        snapshot = StateSnapshot({"the model": self._trainer.model})
        loss = original(*args, **named)
        change = snapshot.change()
        if change or snapshot.obstacle:
            log.info("this worker takes no long strides, because %s", snapshot.obstacle or f"a step changes {change}")
        else:
            self._evidence.may_skip_steps = True
            self._next_check *= CHECK_FACTOR
        return loss
