"""Gives Lightning's early stopping, checkpoints and plateau schedulers the same metrics on every worker.

The run stores the first result of each validation, and every worker replaces its own with that. A worker that comes
later validates only a few batches, as in the sanity check, so that the module's hooks have outputs.
"""

from __future__ import annotations

import logging
import math
import re
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from anabranch.engines.job_worker.metrics import shareable
from anabranch.engines.job_worker.result import LOST_WITH_HOST
from anabranch.engines.job_worker.worker import JobWorker
from anabranch.engines.merge_wait import ResultUse
from anabranch.errors import CheckpointError
from anabranch.frontends.lightning.checkpoint_names import CheckpointNames
from anabranch.frontends.lightning.checkpoints import progress_of, read_checkpoint
from anabranch.frontends.lightning.checks import callbacks_of_kind
from anabranch.frontends.lightning.validation import divide_validation
from anabranch.identity.disclosure.schema import is_needed_metric
from anabranch.workers.common.patching import replace, wrap, wrap_class

log = logging.getLogger("anabranch.worker")

FEW_BATCHES = 2
_COUNTERS = ("step", "epoch")  # A checkpoint callback monitors one of these to keep the newest checkpoints.
_SUFFIX = re.compile(r"(_epoch)?(/dataloader_idx_\d+)?$")  # that Lightning adds to a logged name

# A scheduler's own attributes would end up in its `state_dict`.
_plateaus: WeakKeyDictionary[Any, Callable[[Any], float | None]] = WeakKeyDictionary()


def _step_on_plateau(step: partial[None], scheduler: Any) -> None:
    agree = _plateaus.get(scheduler)
    if agree is None:
        step()
        return
    positional = step.args[1] if len(step.args) > 1 else None
    value = agree(step.keywords.get("metrics", positional))
    if value is not None:
        step.func(scheduler, value)


class Monitors:
    """Gives Lightning's early stopping, checkpoints and plateau schedulers the same metrics on every worker.

    It takes over the validations and saves until `stack` closes. Call `settle_checkpoints` at the end.
    """

    def __init__(self, trainer: Any, worker: JobWorker, step: Callable[[], int], stack: ExitStack) -> None:
        self._trainer = trainer
        self._worker = worker
        self._step = step
        self._loop = trainer.fit_loop.epoch_loop
        self.index = step()  # of the step that is being passed, or was passed last
        self.has_trained = False  # since the last checkpoint
        self.is_for_job = True  # Lightning also validates when only this machine stops.
        self._key = ""
        self._ranks_saver = False  # whether the run ranks its checkpoints as the first ModelCheckpoint does
        self._is_monitor_validated = False  # That callback's metric comes from a validation, and not from training.
        self._validation_losses: dict[int, float | None] = {}  # by step, until the callback ranks that step
        self._saved_at = -1  # the step at which the last checkpoint was due
        self._saved: dict[str, int] = {}  # the step of each checkpoint, by path
        self._written: set[str] = set()  # those whose save was not skipped
        self._provisional: set[str] = set()  # the checkpoints that were saved without the final model
        self._unsaved: dict[Any, tuple[str, dict[str, Any]]] = {}  # each saver's best path and its progress
        self._savers = callbacks_of_kind(trainer, "ModelCheckpoint")
        self._names = [CheckpointNames(saver, number, worker, stack) for number, saver in enumerate(self._savers)]
        monitors = [
            callback for callback in (*callbacks_of_kind(trainer, "EarlyStopping"), *self._savers) if callback.monitor
        ]
        self._monitored = [monitor.monitor for monitor in monitors]
        wrap(stack, self._loop.val_loop, "run", self._validate)
        wrap(stack, self._loop.val_loop, "_on_evaluation_epoch_end", self._share_validation)
        wrap(stack, trainer, "save_checkpoint", self._save)
        for monitor in monitors:
            wrap(stack, monitor, "on_validation_end", self._monitor)
            wrap(stack, monitor, "on_train_epoch_end", self._monitor_epoch)
        if self._savers and self._savers[0].monitor:
            wrap(stack, self._savers[0], "_save_topk_checkpoint", self._rank_by_training_metric)
            worker.result.uses_best = True
        self._schedulers = [
            c.scheduler for c in trainer.lr_scheduler_configs if isinstance(c.scheduler, ReduceLROnPlateau)
        ]
        for number, scheduler in enumerate(self._schedulers):
            wrap_class(ReduceLROnPlateau, "step", _step_on_plateau)
            _plateaus[scheduler] = partial(self._agree_on_plateau, number)
            stack.callback(_plateaus.pop, scheduler)

    @property
    def _is_before_the_job(self) -> bool:
        """Whether the step precedes the checkpoint with which the job began, so that nobody has its metrics."""
        return self.index < self._worker.first_step

    # --- validation ---------------------------------------------------------------------------------------

    def _validate(self, original: Callable[[], Any]) -> Any:
        """Run a validation, whole or divided. If its result is not needed, only a few batches are run."""
        worker = self._worker
        loop = self._loop
        step = self._step()
        self._key = f"evaluation at {worker.to_job_step(step)}"
        batches_into_step = loop.batch_progress.current.ready % worker.script.accumulation
        if step <= self.index and batches_into_step:
            self._key += f" + {batches_into_step} batches"
        worker.await_snapshot(step)
        is_known = self.is_for_job and worker.known(self._key) is not None
        is_needed = not self._is_before_the_job and (not is_known or (worker.script.own_data and self.has_trained))
        if is_needed and self.is_for_job:
            size = sum(filter(math.isfinite, self._trainer.num_val_batches)) / worker.script.accumulation
            worker.evaluation.prepare(self._key, step, ranked=self._is_ranked(), use=self._use_of_result(), size=size)
            is_needed = worker.script.own_data or worker.known(self._key) is None
        with ExitStack() as stack:
            stack.enter_context(worker.evaluation.running() if is_needed and self.is_for_job else worker.paused())
            if not is_needed:
                loop.val_loop.setup_data()
                replace(stack, self._trainer._logger_connector, "update_eval_step_metrics", lambda *_: None)
                replace(
                    stack, loop.val_loop, "_max_batches", [min(n, FEW_BATCHES) for n in loop.val_loop._max_batches]
                )
            elif worker.evaluation.divider is not None and worker.evaluation.divider.is_prepared:
                divide_validation(self._trainer, worker.evaluation.divider, stack)
            return original()

    def _use_of_result(self) -> ResultUse:
        if self._savers and self._savers[0].monitor and self._is_ranked():
            return ResultUse.BEST_MODEL
        return ResultUse.UNKNOWN

    def _is_ranked(self) -> bool:
        """Whether the checkpoint callback considers this validation, if it monitors one at all."""
        if not self._savers or not self._savers[0].monitor:
            return True
        saver = self._savers[0]
        steps = saver._every_n_train_steps
        if steps:
            return bool(self._trainer.global_step % steps == 0)
        return bool(saver.every_n_epochs) and (self._trainer.current_epoch + 1) % saver.every_n_epochs == 0

    def _share_validation(self, original: Callable[[], None]) -> None:
        """After a validation, replace the metrics by the job's, and report those that rank the checkpoints."""
        original()
        worker = self._worker
        saver = self._savers[0] if self._savers else None
        if not self.is_for_job or self._is_before_the_job:
            return
        logged = {result.meta.name for result in self._loop.val_loop._results.values()}
        everything = self._trainer.callback_metrics
        validated = {name: value for name, value in everything.items() if {name, _SUFFIX.sub("", name)} & logged}
        monitor = getattr(saver, "monitor", None) or ""
        is_site = worker.script.own_data
        needed = {name: value for name, value in validated.items() if not is_site or is_needed_metric(name)}
        metrics = shareable(needed | self._monitored_metrics(), monitor)
        if is_site and not self._monitored:  # Nothing depends on the result, so each site keeps its own.
            worker.propose(self._key, metrics)
        else:
            metrics = worker.agree(self._key, metrics, comparable_only=True)
            self._replace_metrics(metrics)
        self._is_monitor_validated |= monitor in validated
        if not self._is_ranked():
            return
        losses = (metrics.get(name) for name in validated if name.startswith("val") and name.endswith("loss"))
        loss = next(losses, None)
        if monitor in everything and not self._is_monitor_validated and monitor not in _COUNTERS:
            self._validation_losses = {self._step(): loss}
        else:
            self._report(loss, metrics.get(monitor) if monitor in validated else None)

    def _report(self, loss: float | None, score: float | None) -> None:
        self._ranks_saver |= score is not None
        if score and self._savers[0].mode == "max":  # For the run, lower is better.
            score = -score
        self._worker.evaluation.report(self._step(), loss, score)

    def _rank_by_training_metric(self, original: Callable[..., None], trainer: Any, metrics: dict[str, Any]) -> None:
        """Let the run keep its best model also where the script chooses that by a training loss, as GluonTS does."""
        monitor = self._savers[0].monitor
        is_for_job = self.is_for_job and not self._is_before_the_job
        if is_for_job and not self._is_monitor_validated and monitor not in _COUNTERS:
            step = self._step()
            key = f"monitored metric at {self._worker.to_job_step(step)}"
            score = self._worker.known(key)
            if score is None and monitor in metrics:
                self._worker.await_snapshot(step)
                self._worker.evaluation.begin(step)
                score = self._worker.agree(key, float(metrics[monitor]))
                self._report(self._validation_losses.pop(step, None), score)
            if score is not None:
                self._ranks_saver = True
                metrics[monitor] = torch.tensor(score)
        original(trainer, metrics)

    def _monitored_metrics(self) -> dict[str, Any]:
        return {name: value for name, value in self._trainer.callback_metrics.items() if name in self._monitored}

    def _replace_metrics(self, metrics: Mapping[str, Any]) -> None:
        """Write in place, because Lightning's loggers and later reads use the same tensors."""
        own = self._trainer.callback_metrics
        for name, value in metrics.items():
            shared = torch.as_tensor(value, dtype=getattr(own.get(name), "dtype", None))
            if isinstance(own.get(name), torch.Tensor) and own[name].shape == shared.shape:
                own[name].detach().copy_(shared)
            else:
                own[name] = shared

    def _monitor(self, original: Callable[..., None], *args: Any) -> None:
        if not self._is_before_the_job:
            original(*args)

    def _monitor_epoch(self, original: Callable[..., None], *args: Any) -> None:
        """A monitored metric may come from the training batches, which differ by worker."""
        if self.is_for_job and not self._is_before_the_job:
            key = f"metrics of epoch {self._trainer.current_epoch}"
            self._replace_metrics(self._worker.agree(key, shareable(self._monitored_metrics())))
        self._monitor(original, *args)

    # --- plateau schedulers -------------------------------------------------------------------------------

    def _plateau_key(self, number: int) -> str:
        return f"plateau {number}, call {self._schedulers[number].last_epoch + 1}"

    def _agree_on_plateau(self, number: int, value: Any) -> float | None:
        if self._is_before_the_job:
            return None
        if not self.is_for_job:
            return float(value)
        call = [self._worker.to_job_step(self._step()), float(value)]
        _, agreed_value = self._worker.agree(self._plateau_key(number), call)
        return float(agreed_value)

    def catch_up_plateaus(self) -> None:
        """Lightning saves a checkpoint before it steps the plateau schedulers for the same epoch."""
        job_step = self._worker.to_job_step(self._step())
        for number, scheduler in enumerate(self._schedulers):
            while call := self._worker.known(self._plateau_key(number)):
                called_at, value = call
                if called_at > job_step:
                    break
                scheduler.step(value)

    # --- checkpoints --------------------------------------------------------------------------------------

    def _save(self, original: Callable[..., None], path: Any, *args: Any, **named: Any) -> None:
        """Skip the checkpoint callbacks' saves while catching up, which would all have the same weights."""
        step = self._step()
        worker = self._worker
        if self.has_trained or worker.finished:
            self._saved_at = step
            self.has_trained = False
        folders = tuple(str(saver.dirpath) for saver in self._savers)
        self._saved[str(path)] = step
        if worker.finished:
            self._provisional.discard(str(path))
        else:
            self._provisional.add(str(path))
        is_due = step == self._saved_at or not str(path).startswith(folders) or worker.must_leave
        is_best_of = [saver for saver in self._savers if saver.monitor and saver.best_model_path == str(path)]
        # The best checkpoint gets the run's weights at the end, when this step's optimizer state is gone.
        if is_due or (is_best_of and worker.has_trained):
            for saver in is_best_of:
                self._unsaved.pop(saver, None)
            worker.await_snapshot(step)
            worker.note_checkpoint(step)
            self._written.add(str(path))
            with worker.paused():
                original(path, *args, **named)
            if is_due and self._savers and self._savers[0] in is_best_of:
                self._names[0].note_step(str(path), step)
        else:
            for saver in is_best_of:
                self._unsaved[saver] = str(path), progress_of(self._trainer, saver)
        if self._savers and self._savers[0] in is_best_of:
            worker.result.has_saved_best = self._names[0].steps.get(str(path)) == step

    def settle_checkpoints(self) -> None:
        """Give the last checkpoints the final weights, and the best one those of the run's best checkpoint."""
        trainer = self._trainer
        for saver, names in zip(self._savers, self._names, strict=True):
            last_path = saver.last_model_path if saver.save_last is True else ""
            newest = {last_path, "" if saver.monitor else saver.best_model_path}
            for path in sorted(filter(None, {*newest, *saver.best_k_models})):
                is_stale = self._saved.get(path) == self._step() and path in self._provisional
                is_stale |= path == last_path and names.is_from_earlier_start(path) and path not in self._written
                if is_stale or (path in newest and not saver.file_exists(path, trainer)):
                    self._write_weights(saver, path)
        # The run's checkpoints lack the average that such a callback validates.
        if self._ranks_saver and not callbacks_of_kind(trainer, "WeightAveraging"):
            self._settle_best(self._savers[0])
        for saver in self._savers:
            saver.best_k_models = {
                p: score for p, score in saver.best_k_models.items() if saver.file_exists(p, trainer)
            }
            if saver.best_model_path and not saver.file_exists(saver.best_model_path, trainer):
                log.warning("the best checkpoint by %s was saved only on other workers", saver.monitor)
                saver.best_model_path = ""
        for names in self._names:
            names.finish()

    def _settle_best(self, saver: Any) -> None:
        """Make sure that a checkpoint callback's best file has the job's weights of that step."""
        worker = self._worker
        path = saver.best_model_path
        if not path or self._saved.get(path, worker.script.start) <= worker.first_step:
            return
        if self._saved.get(path) == worker.total_steps:
            if not saver.file_exists(path, self._trainer):
                self._write_weights(saver, path)
            return
        missing = worker.result.load_best(
            worker.to_job_step(self._saved.get(path, -1)), partial(self._load_own, path)
        )
        if missing == LOST_WITH_HOST:
            raise CheckpointError(f"{path} cannot get the best weights: {missing}")
        if missing:
            log.warning("the run has no best checkpoint to give (%s), so this worker keeps its own", missing)
        else:
            self._write_weights(saver, path)
            worker.result.load_final()

    def _load_own(self, path: str) -> bool:
        has_saved = self._worker.result.has_saved_best and self._savers[0].file_exists(path, self._trainer)
        if has_saved:  # A module may leave its frozen weights out of its checkpoints.
            self._trainer.strategy.load_model_state_dict(read_checkpoint(self._trainer, path), strict=False)
        return bool(has_saved)

    def _write_weights(self, saver: Any, path: str) -> None:
        """Save the current weights, with the counters and the optimizer state of the checkpoint's own step."""
        trainer = self._trainer
        strategy = self._trainer.strategy
        checkpoint = trainer._checkpoint_connector.dump_checkpoint(saver.save_weights_only)
        unsaved_path, progress = self._unsaved.get(saver, ("", {}))
        is_readable = True
        if unsaved_path == path:
            checkpoint |= progress
        elif saver.file_exists(path, trainer) and trainer.is_global_zero:
            try:
                checkpoint = read_checkpoint(trainer, path) | {"state_dict": checkpoint["state_dict"]}
            except Exception as error:  # Another worker may be replacing it, and a plugin may raise anything.
                is_readable = False
                log.warning("%s cannot be read: %r", path, error)
        if is_readable or self._saved.get(path) == self._step():
            strategy.save_checkpoint(checkpoint, path)
        else:
            log.warning("%s keeps this worker's own weights of its step, instead of the run's", path)
        strategy.barrier()
