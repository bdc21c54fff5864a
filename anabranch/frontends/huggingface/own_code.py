"""Finds the places where a script's own code takes part in the `Trainer`'s loop, and checks its steps."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from anabranch.engines.job_worker.worker import JobWorker
from anabranch.frontends.trainers import step_checks
from anabranch.frontends.trainers.step_checks import is_plain_optimizer
from anabranch.workers.common.patching import wrap

#: The `Trainer`'s methods that only compute or load something. Any other may read the latest evaluation.
_BLIND_METHODS = re.compile(r"__init__|compute_loss|prediction_step|create_\w+|_?get_\w+_(dataloader|sampler)")
_EVENTS_OF_OWN_STEPS = ("on_substep_end", "on_pre_optimizer_step", "on_optimizer_step")


def is_of_library(value: object) -> bool:
    """Whether a function or class comes from transformers, TRL or Anabranch, and so not from the script."""
    function = getattr(value, "func", value)  # of a `partial`
    package = str(getattr(function, "__module__", "")).partition(".")[0]
    if package == "anabranch" and isinstance(value, partial) and value.args and callable(value.args[0]):
        return is_of_library(value.args[0])  # `patching.wrap` has hidden this method.
    return package in ("transformers", "trl", "anabranch")


def has_plain_methods(trainer: Any) -> bool:
    """Whether the script has left alone all methods of the `Trainer` that could read an evaluation's result."""
    from transformers.trainer import Trainer

    methods = (name for name, method in vars(Trainer).items() if callable(method))
    return all(is_of_library(getattr(trainer, name)) for name in methods if not _BLIND_METHODS.fullmatch(name))


def has_own_callback(trainer: Any, event: str) -> bool:
    callbacks = trainer.callback_handler.callbacks
    return not all(is_of_library(getattr(callback, event, None)) for callback in callbacks)


def has_plain_steps(trainer: Any, optimizer: Any) -> bool:
    """Whether only the model can have code of the script's that a skipped step leaves out."""
    if not is_of_library(trainer.compute_loss) or trainer.compute_loss_func is not None:
        return False
    if not is_plain_optimizer(optimizer, is_of_library):
        return False
    return has_plain_methods(trainer) and not any(has_own_callback(trainer, event) for event in _EVENTS_OF_OWN_STEPS)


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
