"""Runs a Lightning `Trainer` as a worker of the run's job.

Lightning's epoch loop passes through every batch of the job, so its hooks for epochs and validations, its schedulers
and its counters are as they are alone. Lightning trains the batches that are this worker's own. The others are only
counted, and come first within a step, so that the optimizer still steps at the step's last batch.

Two kinds of step lie outside that sequence:

- An *extra* step trains a worker that is ahead of the job. It leaves the counters and schedulers as they were.
- A *rehearsal* runs one batch through all hooks without stepping the optimizer. A module gets one if it would
  otherwise end an epoch without outputs, miss a batch at which it steps its own scheduler, or pass a batch before its
  hooks have shown whether they set the rate.
"""

from __future__ import annotations

import copy
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib import import_module
from typing import Any

import torch
from torch.utils.data import DataLoader

from anabranch.engines.job_worker.progress import EpochPosition
from anabranch.errors import UsageError
from anabranch.frontends.lightning.checks import callbacks_of_kind
from anabranch.frontends.lightning.counters import Counters, SavedCounters
from anabranch.frontends.lightning.lockstep import SummedSteps, new_worker
from anabranch.frontends.lightning.monitors import Monitors
from anabranch.frontends.lightning.rate_hooks import BATCH_END, BATCH_START, RateHooks
from anabranch.frontends.lightning.script import optimizer_steps, steps_done
from anabranch.frontends.lightning.step_effects import watch_steps
from anabranch.frontends.lightning.training_log import StepMetrics
from anabranch.identity.script import Script
from anabranch.workers.common.patching import replace, wrap
from anabranch.workers.sampling.order import is_stream
from anabranch.workers.session.generators import training_draws

LATE_STEPS = 2  # by which the job may be further when a worker still trains an epoch's last step


class _Fetcher:
    """A stand-in for Lightning's data fetcher, which yields one given batch."""

    def __init__(self, batch: Any, *, is_last: bool) -> None:
        self._batch = batch
        self.done = is_last

    def __next__(self) -> tuple[Any, int, int]:
        return self._batch, 0, 0


def _end_loader_processes(combined: Any) -> None:
    """End the processes that Lightning has started. A job reuses only the persistent processes of a stream."""
    loader = combined.flattened[0]
    has_processes = isinstance(loader, DataLoader) and loader.num_workers > 0
    if has_processes and not (is_stream(loader) and loader.persistent_workers):
        combined._iterator.reset()  # The processes end with the last reference to their iterator.
        loader._iterator = None


class SharedEpochLoop:
    """Makes Lightning's epoch loop train only this worker's share of the job, until `stack` closes.

    The callback creates it after it has joined the run. Lightning calls `_run_epoch` for each epoch, which calls
    `_pass_step` for each of its steps, and `_end` after the last epoch. Within an own batch, the callback calls
    `scale_gradients` before the optimizer's step.

    Attributes:
        is_training: Whether Lightning's current batch is work for the job, and no rehearsal.
    """

    def __init__(self, trainer: Any, callback: Any, script: Script, stack: ExitStack) -> None:
        self._trainer = trainer
        self._callback = callback
        self._loop = trainer.fit_loop.epoch_loop
        self._module = trainer.lightning_module
        self._is_manual = not self._module.automatic_optimization
        self._optimizer_steps_per_batch = optimizer_steps(trainer)
        self._counters = Counters(trainer)
        self._step = steps_done(trainer)  # the job's steps that Lightning has passed
        self.is_training = False
        self._gradient_factor = 1.0
        self._epoch_has_outputs = False
        self._compares_rates = True  # Leaving an epoch at another step than the job shifts this worker's schedule.
        self._scheduler_steps: set[tuple[int, ...]] = set()  # how a manual module has stepped each one in a batch

        session = callback.session
        stack.enter_context(session.notice.watching(leave_on=[signal.SIGTERM]))
        stack.enter_context(training_draws(session.data_seed, reseed=callback.reseed, own_data=script.own_data))
        _end_loader_processes(trainer.fit_loop._combined_loader)
        self.worker = new_worker(trainer, session, script, stack)
        watch_steps(trainer, self.worker, lambda: self.is_training, stack)
        self._summed_steps = SummedSteps(trainer, self.worker, stack)
        self._rate_hooks = RateHooks(trainer, stack)
        self._monitors = Monitors(trainer, self.worker, lambda: self._step, stack)
        self._log = StepMetrics(trainer, self.worker, lambda: self._step, stack)
        self.worker.outlive_host(stack)
        self._leave_if_necessary()
        if self._step:
            self._counters.resume(self._step, self.worker.epoch_position(self._step), script.accumulation)
            self._monitors.catch_up_plateaus()
        if self._step >= self.worker.total_steps:  # Only an average's epoch is left, and it replaces the weights.
            self.worker.stop(self._step, "the script's last epoch has ended")
        wrap(stack, self._loop, "run", self._run_epoch)
        wrap(stack, trainer.fit_loop, "on_run_end", self._end)

    @property
    def makes_local_step(self) -> bool:
        """Whether the current batch is work for the job, which the session must count."""
        return self.is_training and not self.worker.is_lockstep

    # --- an epoch -----------------------------------------------------------------------------------------

    def _run_epoch(self, original: Callable[[Any], None], fetcher: Any) -> None:
        """Pass through the steps of one epoch, in place of Lightning's own loop."""
        trainer = self._trainer
        loop = self._loop
        worker = self.worker
        if worker.finished:  # The epoch in which an average gets its BatchNorm statistics.
            self._monitors.is_for_job = False
            return original(fetcher)
        if trainer.accumulate_grad_batches != worker.script.accumulation:
            raise UsageError(
                f"accumulate_grad_batches has changed from {worker.script.accumulation} to "
                f"{trainer.accumulate_grad_batches}, but a job has one batch size: keep it constant"
            )
        loop.reset()
        worker.begin_epoch()
        self._epoch_has_outputs = False
        position = worker.epoch_position(self._step)
        self._counters.set_batch(position.index * worker.script.accumulation)
        try:
            while not self._should_stop():
                position = worker.epoch_position(self._step)
                self._pass_step(position, fetcher)
                if position.is_last:
                    break
        except StopIteration:  # `on_train_batch_start` has returned -1.
            self._skip_rest_of_epoch(position)
        return None

    def _skip_rest_of_epoch(self, position: EpochPosition) -> None:
        worker = self.worker
        if self._trainer.max_steps > 0:
            raise UsageError(
                "on_train_batch_start returned -1, which a job can follow only if its length is in epochs: set "
                "max_epochs instead of max_steps"
            )
        job_step = worker.to_job_step(self._step)
        if worker.agree(f"end of epoch {position.epoch}", job_step) != job_step:
            self._compares_rates = False
        cut = self._step
        self._step = (position.epoch + 1) * worker.epoch_steps
        worker.skip(cut, self._step)
        for batches in worker.extra_steps(self._step):
            self._train_extra(batches, None)
        self._leave_if_necessary()

    def _should_stop(self) -> bool:
        """End the job if the script asks for that, and the script if the job has ended."""
        trainer = self._trainer
        worker = self.worker
        asks = trainer.should_stop and trainer.fit_loop._can_stop_early
        if asks and not worker.finished and self._own_reason_to_stop() is None:
            worker.stop(self._step, "a callback asked for it")
        self._leave_if_necessary()
        if worker.finished and self._step < worker.total_steps:
            self._callback._stop(trainer)
        return bool(asks or worker.finished)

    def _own_reason_to_stop(self) -> str | None:
        """Return why only this machine stops, if that is so."""
        remaining = [timer.time_remaining() for timer in callbacks_of_kind(self._trainer, "Timer")]
        if self.worker.on_rank_0(lambda: any(seconds is not None and seconds <= 0 for seconds in remaining)):
            return "this machine has reached its max_time"
        if self.worker.is_signalled:
            return "a signal"
        return None

    # --- a step -------------------------------------------------------------------------------------------

    def _pass_step(self, position: EpochPosition, fetcher: Any) -> None:
        """Pass through all micro-batches of one step. This worker trains its own, and only counts the others."""
        trainer = self._trainer
        loop = self._loop
        worker = self.worker
        batches, is_rehearsal = self._batches_of(position)
        others = position.micro_batches - len(batches)
        before = self._counters.save()
        optimized = trainer.global_step
        self._monitors.index = self._step
        if batches and others and not self._is_manual:  # Lightning clears the gradients at a step's first batch.
            self._module.optimizer_zero_grad(trainer.current_epoch, loop.batch_idx + 1, trainer.optimizers[0])
        for number in range(position.micro_batches):
            ends_step = number == position.micro_batches - 1
            is_last = ends_step and position.is_last
            if number >= others and worker.is_lockstep and not is_rehearsal:
                with self._own_work(1.0):
                    self._summed_steps.run(partial(self._train, batches[number - others], is_last=is_last))
            elif number >= others:
                with self._rehearsal() if is_rehearsal else self._own_work(position.micro_batches / len(batches)):
                    self._train(batches[number - others], is_last=is_last)
            elif self._rate_hooks.are_untried:
                with self._rehearsal():
                    self._train(worker.sample_batch(), is_last=is_last)
            else:
                self._count_batch(ends_step=ends_step, is_last=is_last)
            if ends_step:
                self._end_step(before, trainer.global_step - optimized, is_own=bool(batches) and not is_rehearsal)
            for saver in trainer.checkpoint_callbacks:
                saver.on_train_batch_end(trainer, self._module, None, None, loop.batch_idx)
            stops = trainer.should_stop and trainer.fit_loop._can_stop_early
            self._monitors.is_for_job = worker.finished or not stops
            loop.on_advance_end(fetcher)

    def _batches_of(self, position: EpochPosition) -> tuple[list[Any], bool]:
        """Return this worker's batches of the step, and whether they are a rehearsal."""
        worker = self.worker
        cut = worker.known(f"end of epoch {position.epoch}")
        if cut is not None and worker.to_job_step(self._step) >= cut:  # Another worker's hook has returned -1 here.
            self._loop.batch_progress.is_last_batch = True
            self._loop.update_lr_schedulers("step", update_plateau_schedulers=False)
            self._loop.update_lr_schedulers("epoch", update_plateau_schedulers=False)
            raise StopIteration
        late = LATE_STEPS if position.is_last else 0
        if worker.has_turn(self._step, position.micro_batches, late=late):
            return self._summed_steps.begin(position.micro_batches) if worker.is_lockstep else worker.take(), False
        self._leave_if_necessary()
        ends = position.is_last or cut is not None or (worker.complete and self._step + 1 >= worker.step)
        steps_schedulers = self._is_manual and self._trainer.lr_scheduler_configs
        is_irregular = steps_schedulers and (position.is_last or len(self._scheduler_steps) != 1)
        if (ends and not self._epoch_has_outputs) or is_irregular:
            return [worker.sample_batch()], True
        return [], False

    def _end_step(self, before: SavedCounters, optimized: int, *, is_own: bool) -> None:
        """Close a step in which the optimizers have stepped `optimized` times, and train any extra steps."""
        worker = self.worker
        if optimized != self._optimizer_steps_per_batch and self._trainer.max_steps > 0:
            raise UsageError(
                f"max_steps counts optimizer steps, and a batch made {optimized} instead of "
                f"{self._optimizer_steps_per_batch}, so the job's length is unknown: set max_epochs and "
                "limit_train_batches instead"
            )
        self._optimizer_steps_per_batch = optimized or self._optimizer_steps_per_batch
        if is_own and self._compares_rates:
            worker.compare_rates(self._step)
        self._log.end_step(is_own=is_own)
        self._step += 1
        worker.complete_step()
        for batches in worker.extra_steps(self._step):
            self._train_extra(batches, before)
        self._should_stop()

    def _train(self, batch: Any, *, is_last: bool) -> None:
        """Let Lightning run a batch. The checkpoint callbacks get it later, after any extra steps."""
        trainer = self._trainer
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        before = [getattr(scheduler, "last_epoch", 0) for scheduler in schedulers]
        with ExitStack() as stack:
            for saver in trainer.checkpoint_callbacks:
                replace(stack, saver, "on_train_batch_end", lambda *_: None)
            self._callback.begin_batch(batch)
            weight = self.worker.tokens.weight_if_divided(batch) if self.makes_local_step else None
            if weight is not None:  # A divided micro-batch is the only one of its step.
                self._gradient_factor *= weight
            self._loop.advance(_Fetcher(batch, is_last=is_last))
        self._epoch_has_outputs = True
        if self._is_manual and not is_last:
            after = [getattr(scheduler, "last_epoch", 0) for scheduler in schedulers]
            self._scheduler_steps.add(tuple(now - then for then, now in zip(before, after, strict=True)))

    @contextmanager
    def _own_work(self, gradient_factor: float) -> Iterator[None]:
        self.is_training = True
        self._gradient_factor = gradient_factor
        self._monitors.has_trained = True
        try:
            yield
        finally:
            self.is_training = False
            self._gradient_factor = 1.0

    def scale_gradients(self) -> None:
        """Lightning has divided the losses as if this worker had all batches of the step."""
        if self._gradient_factor != 1:
            self.worker.optimizer_step.scale_gradients(self._gradient_factor)

    @contextmanager
    def _rehearsal(self) -> Iterator[None]:
        """Let the optimizers only run their closures, and restore the buffers, such as BatchNorm's statistics."""
        # The matrices of integers are quantized weights, which do not change.
        changing = (buffer for buffer in self._module.buffers() if buffer.is_floating_point() or buffer.ndim < 2)
        buffers = [(buffer, buffer.to("cpu", copy=True)) for buffer in changing]
        with self.worker.optimizer_step.held(self._trainer.optimizers):
            yield
        with torch.no_grad():
            for buffer, value in buffers:
                buffer.copy_(value)
        self._module.zero_grad()

    def _count_batch(self, *, ends_step: bool, is_last: bool) -> None:
        """Do what Lightning does around a batch that another worker has trained."""
        self._loop.batch_progress.increment_by(1, is_last_batch=is_last)
        self._rate_hooks.repeat(BATCH_START, self._loop.batch_idx)
        if ends_step:
            self._count_step(is_last=is_last)
        self._rate_hooks.repeat(BATCH_END, self._loop.batch_idx)

    def _count_step(self, *, is_last: bool) -> None:
        """Advance the counters and schedulers for a step that this worker does not train. The weights stay."""
        trainer = self._trainer
        loop = self._loop
        with self.worker.optimizer_step.held(self._trainer.optimizers):
            if self._is_manual:
                loop.manual_optimization.optim_step_progress.increment_by(self._optimizer_steps_per_batch)
                counts = next(iter(self._scheduler_steps), ())
                for config, count in zip(trainer.lr_scheduler_configs, counts, strict=False):
                    for _ in range(count):
                        config.scheduler.step()
            else:  # A module may set its rates in this hook.
                self._module.optimizer_step(
                    trainer.current_epoch, loop.batch_idx, trainer.optimizers[0], lambda: None
                )
                loop.automatic_optimization.optim_progress.optimizer.step.increment_by(1)
        loop.update_lr_schedulers("step", update_plateau_schedulers=False)
        if is_last:
            loop.update_lr_schedulers("epoch", update_plateau_schedulers=False)

    def _train_extra(self, batches: list[Any], counters: SavedCounters | None) -> None:
        """Train a step under the `counters` and rates of the one that has just been passed."""
        trainer = self._trainer
        loop = self._loop
        with ExitStack() as stack:
            stack.callback(self._counters.load, self._counters.save())
            if self._is_manual:
                for config in trainer.lr_scheduler_configs:
                    stack.callback(config.scheduler.load_state_dict, copy.deepcopy(config.scheduler.state_dict()))
            index = 0
            if counters is not None:
                self._counters.load(counters)
                index = loop.batch_progress.current.ready
            # Lightning clears the gradients where the batch index is a multiple of the accumulation.
            self._counters.set_batch(index - index % len(batches))
            replace(stack, trainer, "accumulate_grad_batches", len(batches))
            replace(stack, loop, "update_lr_schedulers", lambda *_, **__: None)
            replace(stack, loop, "_num_ready_batches_reached", lambda: False)
            with self._own_work(1.0):
                for batch in batches:
                    self._train(batch, is_last=False)

    # --- the end ------------------------------------------------------------------------------------------

    def _leave_if_necessary(self) -> None:
        if self.worker.must_leave:
            self._leave(None)

    def _leave(self, reason: str | None) -> None:
        exit_with = SystemExit
        if self._trainer.received_sigterm:  # Lightning's callbacks know this exception.
            package = type(self._loop).__module__.partition(".loops")[0]
            exit_with = import_module(f"{package}.utilities.exceptions").SIGTERMException
        self._callback.leave_job(self.worker, reason, exit_with)

    def _end(self, original: Callable[[], None]) -> None:
        worker = self.worker
        if not worker.finished:
            reason = self._own_reason_to_stop()
            if reason:
                self._leave(reason)
            worker.stop(self._step, "the script's last epoch has ended")
        self._leave_if_necessary()
        worker.announce_end(self._step)
        worker.result.share_average()
        self._monitors.settle_checkpoints()
        with self._callback.ending(worker):
            original()
