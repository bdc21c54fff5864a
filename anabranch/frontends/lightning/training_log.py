"""Gives Lightning's loggers one true row for each logged step and epoch, whichever worker has trained it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from anabranch.engines.job_worker.log_history import LogHistory
from anabranch.engines.job_worker.worker import JobWorker
from anabranch.workers.common.patching import replace, wrap


class StepMetrics:
    """Gives Lightning's loggers the training metrics of each step, whoever trained it, until `stack` closes.

    Lightning itself logs nothing within a step, which may be a rehearsal or an extra one. Call `end_step` instead.
    """

    def __init__(self, trainer: Any, worker: JobWorker, step: Callable[[], int], stack: ExitStack) -> None:
        self._trainer = trainer
        self._worker = worker
        self._step = step
        self._connector = trainer._logger_connector
        self._steps = LogHistory(worker, "step", trainer.log_every_n_steps)
        self._epochs = LogHistory(worker, "epoch", worker.epoch_steps)
        self._owed: tuple[int, int] | None = None  # the job's step and the logger's, of a row that nobody had yet
        self._has_trained_in_epoch = False
        wrap(stack, self._connector, "update_train_step_metrics", self._after_batch)
        wrap(stack, self._connector, "update_train_epoch_metrics", self._after_epoch)

    def _after_batch(self, original: Callable[[], None]) -> None:
        if self._worker.finished:  # An average gets its BatchNorm statistics.
            original()

    def end_step(self, *, is_own: bool) -> None:
        """Log the step that is being passed, or an earlier one that this worker has left to the others."""
        self._has_trained_in_epoch |= is_own
        if self._connector.should_update_logs:
            self._owed = self._step() + 1, self._trainer.fit_loop.epoch_loop._batches_that_stepped
        if self._owed is None:
            return
        step, logged_step = self._owed
        is_current = step == self._step() + 1
        metrics = None if is_own and is_current else self._steps.get(step)
        if metrics is None and is_own:
            metrics = self._connector.metrics["log"]
            self._steps.add(step, metrics)
        if metrics is not None:
            self._owed = None
            with ExitStack() as stack:
                replace(stack, self._trainer.fit_loop.epoch_loop, "_batches_that_stepped", logged_step)
                self._connector.log_metrics(metrics)

    def _after_epoch(self, original: Callable[[], None]) -> None:
        def log_metrics(log: Callable[..., None], metrics: dict[str, Any], *args: Any, **named: Any) -> None:
            if self._has_trained_in_epoch:
                self._epochs.add(self._step(), metrics)
            else:  # These are a rehearsal's, with the weights of a later time.
                metrics = self._epochs.get(self._step()) or {}
            log(metrics, *args, **named)

        with ExitStack() as stack:
            wrap(stack, self._connector, "log_metrics", log_metrics)
            original()
        self._has_trained_in_epoch = False
