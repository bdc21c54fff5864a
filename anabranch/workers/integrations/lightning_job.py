"""Runs a Lightning `Trainer` as a worker of the run's job.

Lightning's epoch loop trains a batch, and then steps schedulers, validates and saves. Here the two halves alternate
separately: the first trains the steps that the job assigns, and the second runs for every batch of the *job*, with
Lightning's counters set to that batch.
"""

from __future__ import annotations

import logging
import math
import os
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

from anabranch.errors import UsageError
from anabranch.workers import data_order
from anabranch.workers.integrations.patching import replace, wrap
from anabranch.workers.job.job import Job

log = logging.getLogger("anabranch.worker")


class _Fetcher:
    """Hands Lightning the micro-batches of one step."""

    done = False

    def __init__(self, batches: list[Any]) -> None:
        self._batches = iter(batches)

    def __next__(self) -> tuple[Any, int, int]:
        return next(self._batches), 0, 0


class _Limited:
    """A loader with the length that `limit_train_batches` gives it."""

    def __init__(self, loader: Any, length: int) -> None:
        self.base_dataloader, self._length = loader, length

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[Any]:
        return iter(self.base_dataloader)


class SharedLoop:
    """Takes over the epoch loop until `stack` closes."""

    def __init__(self, trainer: Any, callback: Any, stack: ExitStack) -> None:
        self._trainer, self._loop, self._session = trainer, trainer.fit_loop.epoch_loop, callback.session
        self._accumulation, self._epoch_batches = trainer.accumulate_grad_batches, trainer.fit_loop.max_batches
        automatic = trainer.lightning_module.automatic_optimization
        self._per_step = 1 if automatic else len(trainer.optimizers)  # by which `global_step` rises
        if not automatic and trainer.lr_scheduler_configs:
            log.warning("the module steps its own schedulers, so they count this worker's steps and not the job's")
        if callback.reseed:
            data_order.reseed_globals(callback.session.data_seed)
        self._step = trainer.global_step // self._per_step  # the job steps that Lightning has been told of
        self._job = Job(
            callback.session,
            self._loader(),
            steps=self._total_steps(),
            accumulation=self._accumulation,
            own_data=callback.own_data,
            seed=int(os.environ.get("PL_GLOBAL_SEED", 0)),
            start=self._step,
        )
        self._batches = self._job._next()
        self._catch_up()
        wrap(stack, self._loop, "run", self._run)
        wrap(stack, self._loop.val_loop, "run", self._validate)
        wrap(stack, trainer.fit_loop, "on_run_end", self._end)

    def _loader(self) -> Any:
        loaders = self._trainer.fit_loop._combined_loader.flattened
        if len(loaders) != 1 or self._trainer.reload_dataloaders_every_n_epochs:
            raise UsageError(
                "a shared job needs one training DataLoader for all epochs: combine the datasets and set "
                "reload_dataloaders_every_n_epochs=0, or use the callback without share_job"
            )
        return loaders[0] if math.isinf(self._epoch_batches) else _Limited(loaders[0], self._epoch_batches)

    def _total_steps(self) -> int:
        trainer, limits = self._trainer, []
        if trainer.max_steps > 0:
            limits.append(max(1, trainer.max_steps // self._per_step))
        if trainer.max_epochs > 0 and not math.isinf(self._epoch_batches):
            limits.append(trainer.max_epochs * math.ceil(self._epoch_batches / self._accumulation))
        if not limits:
            raise UsageError("the job has no known length: set max_steps, or max_epochs for a loader with a length")
        return int(min(limits))

    # --- following the job --------------------------------------------------------------------------------

    def _place(self) -> tuple[int, int]:
        """Return the epoch of the job's next step, and the number of its batches before that step."""
        epoch, step = divmod(self._step, self._job.epoch_steps or self._job.total_steps + 1)
        return epoch, step * self._accumulation

    def _set_counters(self, epoch: int, batches: int) -> None:
        loop, total = self._loop, batches + (epoch and epoch * self._epoch_batches)
        for tracker, value in ((loop.batch_progress.current, batches), (loop.batch_progress.total, total)):
            tracker.ready = tracker.started = tracker.processed = tracker.completed = value
        loop.batch_progress.is_last_batch = batches == self._epoch_batches
        loop.automatic_optimization.optim_progress.optimizer.step.total.completed = self._step
        loop.manual_optimization.optim_step_progress.total.completed = self._step * self._per_step

    def _pass_step(self) -> Iterator[None]:
        """Count the batches of one job step, step the schedulers, and yield after each batch."""
        epoch, before = self._place()
        last = int(min(before + self._accumulation, self._epoch_batches))
        for batches in range(before + 1, last + 1):
            self._step += batches == last
            self._set_counters(epoch, batches)
            with warnings.catch_warnings():  # A late joiner catches up before its optimizer's first step.
                warnings.filterwarnings("ignore", ".*lr_scheduler.step|.*optimizer.step")
                self._loop.update_lr_schedulers("step", update_plateau_schedulers=False)
                if batches == self._epoch_batches:
                    self._loop.update_lr_schedulers("epoch", update_plateau_schedulers=False)
            yield

    def _catch_up(self) -> None:
        """A late joiner begins at the job's step, without the validations and saves before it."""
        epochs = self._trainer.fit_loop.epoch_progress
        while self._step < self._job.step:
            for _ in self._pass_step():
                pass
            if self._loop.batch_progress.is_last_batch:
                for tracker in (epochs.current, epochs.total):
                    tracker.ready = tracker.started = tracker.processed = tracker.completed = self._place()[0]
        self._loop._batches_that_stepped = self._step
        if self._batches is None:
            self._leave_the_loop()

    def _leave_the_loop(self) -> None:
        self._trainer.should_stop, self._trainer.fit_loop.min_epochs, self._loop.min_steps = True, None, None

    # --- the epoch loop -----------------------------------------------------------------------------------

    def _run(self, _original: Callable[[Any], None], fetcher: Any) -> None:
        trainer, loop = self._trainer, self._loop
        loop.reset()
        loop.restarting, epoch = False, self._place()[0]
        while self._place()[0] == epoch and not (trainer.should_stop and trainer.fit_loop._can_stop_early):
            if self._step < self._job.step:
                for _ in self._pass_step():
                    for saver in trainer.checkpoint_callbacks:
                        saver.on_train_batch_end(trainer, trainer.lightning_module, None, None, loop.batch_idx)
                    loop.on_advance_end(fetcher)
            elif self._batches is None:
                self._leave_the_loop()
            else:
                self._train(self._batches)
                self._batches = self._job._next()

    def _train(self, batches: list[Any]) -> None:
        trainer, loop, (epoch, before) = self._trainer, self._loop, self._place()
        # Lightning clears the gradients where the batch index is a multiple of the accumulation.
        self._set_counters(epoch, before - before % len(batches))
        fetcher, savers = _Fetcher(batches), trainer.checkpoint_callbacks
        with self._job._adjusted_rates(), ExitStack() as stack:
            replace(stack, trainer, "accumulate_grad_batches", len(batches))
            replace(stack, trainer, "callbacks", [one for one in trainer.callbacks if one not in savers])
            wrap(stack, loop, "update_lr_schedulers", lambda *_, **__: None)
            wrap(stack, loop, "_num_ready_batches_reached", lambda _: False)
            for _ in batches:
                loop.advance(fetcher)
        self._set_counters(epoch, before)

    def _validate(self, original: Callable[[], Any]) -> Any:
        with self._job.evaluation(self._step) as report:
            result = original()
            metrics, saver = self._trainer.callback_metrics, self._trainer.checkpoint_callback
            metric = metrics.get(getattr(saver, "monitor", None))
            losses = (value for name, value in metrics.items() if name.startswith("val") and name.endswith("loss"))
            if (loss := next(losses, metric)) is not None:
                report(loss, None if metric is None else -metric if saver.mode == "max" else metric)
        return result

    def _end(self, original: Callable[[], None]) -> None:
        if self._batches is not None and not self._session.stopped:
            self._job.stop("a callback asked for it")
        original()
