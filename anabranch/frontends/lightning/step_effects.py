"""Applies `trainers/step_checks.py` to Lightning, whose `training_step` is always the script's own.

That method must also ignore the step's number. With a stride of 2, a worker might never meet `batch_idx % 100 == 0`.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partialmethod
from typing import Any

from anabranch.engines.job_worker.worker import JobWorker
from anabranch.frontends.lightning.checks import callbacks_of_kind
from anabranch.frontends.trainers import step_checks
from anabranch.workers.common.library_types import is_a
from anabranch.workers.common.patching import replace, wrap

_BATCH_HOOKS = """
    backward configure_gradient_clipping on_after_backward on_after_batch_transfer on_before_backward
    on_before_batch_transfer on_before_optimizer_step on_before_zero_grad on_train_batch_end on_train_batch_start
    optimizer_step optimizer_zero_grad transfer_batch_to_device
"""
_OPERATORS = "add and bool divmod eq float floordiv ge gt hash int le lt mod mul ne radd rmul rsub sub truediv"
_READS_NUMBER = "training_step depends on the number of its batch or step"


def watch_steps(trainer: Any, worker: JobWorker, is_training: Callable[[], bool], stack: ExitStack) -> None:
    """Check `training_step` for side effects until `stack` closes, if the job may give this worker long strides."""
    if worker.stride_evidence is None:
        return
    if not _has_plain_steps(trainer, worker.optimizer_step.optimizers[0]):
        step_checks.explain(step_checks.OWN_CODE)
        return
    module = trainer.lightning_module
    checks = step_checks.StepChecks(module, worker, worker.stride_evidence)

    def training_step(original: Callable[..., Any], batch: Any, *numbers: int) -> Any:
        if not (is_training() and checks.count_batch()):
            return original(batch, *numbers)
        watched = _watched_integers(lambda: checks.refuse(_READS_NUMBER))
        metrics = [one for one in module.modules() if is_a(one, "torchmetrics.metric.Metric")]
        with checks.watching(without=metrics), ExitStack() as patches:
            replace(patches, type(trainer), "global_step", watched(trainer.global_step))
            return original(batch, *map(watched, numbers))

    def backward(original: Callable[..., Any], *args: Any, **named: Any) -> Any:
        loss = original(*args, **named)
        checks.conclude(is_standard_model=False)
        return loss

    wrap(stack, trainer.strategy, "training_step", training_step)
    wrap(stack, trainer.strategy, "backward", backward)


def _has_plain_steps(trainer: Any, optimizer: Any) -> bool:
    """Whether `training_step` is the only code of the script's that a skipped step leaves out."""
    module = trainer.lightning_module
    if not module.automatic_optimization or callbacks_of_kind(trainer, "WeightAveraging"):
        return False
    owners = (module, trainer.datamodule, *trainer.callbacks)
    hooks = [getattr(owner, name) for owner in owners for name in _BATCH_HOOKS.split() if hasattr(owner, name)]
    parts = (*hooks, trainer.strategy, trainer.precision_plugin)
    return all(map(is_of_library, parts)) and step_checks.is_plain_optimizer(optimizer, is_of_library)


def is_of_library(value: object) -> bool:
    function = getattr(value, "func", value)  # of a `partial`
    return str(getattr(function, "__module__", "")).startswith(("lightning.", "pytorch_lightning.", "anabranch."))


def _watched_integers(on_use: Callable[[], None]) -> type[int]:
    """Return a kind of integer that reports each calculation or comparison with it. A copy is a plain one."""

    def operate(number: int, name: str, *others: Any) -> Any:
        on_use()
        return getattr(int, name)(number, *others)

    names = [f"__{name}__" for name in _OPERATORS.split()]
    methods: dict[str, Any] = {name: partialmethod(operate, name) for name in names}
    methods["__reduce__"] = lambda number: (int, (int(number),))
    return type("WatchedInteger", (int,), methods)
