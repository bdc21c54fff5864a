"""Lets the `Trainer`'s own loop pass through every step of the job, while this worker trains only its share.

The Trainer's counters, scheduler and hooks are therefore as they are alone. Only the content of a step changes:

- An *own* step has this worker's part of the batch (`micro_steps.py`).
- A *skipped* step, which the other workers have done already, has only padding and no optimizer step.
- An *extra* step is made by a worker that is ahead of the job, before the Trainer's step ends.

In GRPO and RLOO, a whole generation counts as one micro-batch here (`trl_generation.py`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from enum import Enum, auto
from functools import partial
from typing import Any

from anabranch.engines.job_worker.worker import JobWorker
from anabranch.errors import UsageError
from anabranch.frontends.huggingface.checkpoints import TrainerCheckpoints
from anabranch.frontends.huggingface.evaluation import Evaluations
from anabranch.frontends.huggingface.micro_steps import MicroSteps
from anabranch.frontends.huggingface.own_code import has_own_callback, watch_steps
from anabranch.frontends.huggingface.training_log import Totals, TrainingLog
from anabranch.frontends.huggingface.trl_generation import Generations
from anabranch.workers.common.library_types import is_a
from anabranch.workers.common.patching import replace, wrap

log = logging.getLogger("anabranch.worker")

Emit = Callable[[], Any]  # gives an event to the callbacks, and returns the `TrainerControl`

_METRIC_SCHEDULERS = ("torch.optim.lr_scheduler.ReduceLROnPlateau", "transformers.optimization.GreedyLR")
_EVENTS_THAT_READ_OUTPUTS = ("on_step_begin", "on_step_end", "on_epoch_end")


class _Epoch(Enum):
    """What this worker has done in the current epoch."""

    NO_STEP_YET = auto()
    ONLY_SKIPPED = auto()
    HAS_TRAINED = auto()


class SharedLoop:
    """Makes a `Trainer`'s loop train only this worker's share, from after `on_train_begin` until `stack` closes.

    `handle` gets every event before the callbacks do, and passes it to the method of the same name. In one step, the
    Trainer causes these calls:

    1. `_get_batch_samples` asks the `JobWorker` whether the step is an own or a skipped one.
    2. `MicroSteps` computes the gradient.
    3. `_on_optimizer_step` reports an own step to the run, and makes extra steps until the job has done this one.
    4. `_on_step_end` adjusts what the callbacks have asked for, and ends the job if one of them stops the training.
    """

    def __init__(
        self, trainer: Any, callback: Any, worker: JobWorker, call_event: Callable[..., Any], stack: ExitStack
    ) -> None:
        """`call_event` gives an event straight to the callbacks."""
        self._trainer = trainer
        self._callback = callback
        self._worker = worker
        self._call_event = call_event
        self._stack = stack
        self._step = worker.script.start  # the job's steps that the Trainer has passed
        self._epoch = _Epoch.NO_STEP_YET
        self._epoch_is_over = False
        self._failed_hooks: set[str] = set()
        self._held_optimizer = stack.enter_context(ExitStack())  # It is open during a skipped step.
        watch_steps(trainer, worker, stack)
        self._evaluations = Evaluations(trainer, worker, lambda: self._step, self._stop_if_asked, stack)
        self._checkpoints = TrainerCheckpoints(trainer, worker, lambda: self._step, stack)
        self._totals = Totals(trainer)
        self._generations = None
        if worker.groups is not None:
            self._generations = Generations(trainer, worker.groups, stack)
        self._micro_steps = self._new_micro_steps()
        self._log = TrainingLog(trainer, worker, self._micro_steps.loss, stack)
        wrap(stack, trainer, "get_batch_samples", self._get_batch_samples)
        worker.outlive_host(stack)

    def _new_micro_steps(self) -> MicroSteps:
        return MicroSteps(self._trainer, self._callback, self._worker, self._stack)

    def handle(self, event: str, emit: Emit, arguments: Mapping[str, Any]) -> Any:
        """Return the `TrainerControl` after this event, which reaches the callbacks only through `emit`."""
        if event != "on_optimizer_step":  # A step that was made is counted first.
            self.leave_if_necessary()
        if self._evaluations.defers(event, arguments):
            return self._trainer.control
        if self._epoch is _Epoch.ONLY_SKIPPED and event in _EVENTS_THAT_READ_OUTPUTS:
            emit = partial(self._emit_without_outputs, emit, event)
        handler = getattr(self, f"_{event}", None)
        if handler is None:
            return emit()
        return handler(emit)

    def _emit_without_outputs(self, emit: Emit, event: str) -> Any:
        """Pass over a callback that fails because this worker has had no batch in the epoch, as an average does."""
        handler = self._trainer.callback_handler
        control = self._trainer.control
        for callback in list(handler.callbacks):
            with ExitStack() as stack:
                replace(stack, handler, "callbacks", [callback])
                try:
                    control = emit()
                except (ArithmeticError, AttributeError, LookupError, RuntimeError, TypeError, ValueError) as error:
                    hook = f"{type(callback).__name__}.{event}"
                    if hook not in self._failed_hooks:
                        log.warning("%s is passed over for steps that other workers have trained: %r", hook, error)
                    self._failed_hooks.add(hook)
        return control

    def _on_epoch_begin(self, emit: Emit) -> Any:
        control = emit()
        self._epoch = _Epoch.NO_STEP_YET
        self._epoch_is_over = False
        self._worker.begin_epoch()
        return control

    # --- a step -------------------------------------------------------------------------------------------

    @property
    def _is_own_step(self) -> bool:
        return self._micro_steps.is_own

    def _get_batch_samples(self, _original: Any, _batches: Any, count: int, *_: Any) -> Any:
        """Return the `count` micro-batches of the next step, and their `num_items_in_batch`."""
        worker = self._worker
        if self._epoch_is_over or self._step >= worker.total_steps:  # The Trainer then ends a stream's epoch.
            return [], None
        count_alone = count
        if worker.groups is not None:
            count_alone = count * worker.groups.per_step // worker.script.accumulation
        self._micro_steps.reset(count_alone)
        self._totals.begin_step()
        items = None
        if worker.has_turn(self._step, count_alone):
            items = self._begin_own_step()
        else:
            self.leave_if_necessary()
            self._begin_skipped_step()
        if self._micro_steps.batches:
            self._epoch = _Epoch.HAS_TRAINED
        elif self._epoch is _Epoch.NO_STEP_YET:
            self._epoch = _Epoch.ONLY_SKIPPED
        return self._micro_steps.padded(count), items

    def _begin_own_step(self) -> Any:
        """Return the step's `num_items_in_batch`."""
        return self._micro_steps.begin(self._worker.take(self._step))

    def _begin_skipped_step(self) -> None:
        if not self._worker.has_trained and has_own_callback(self._trainer, "on_step_end"):
            self._micro_steps.compute_early()
        self._held_optimizer.enter_context(self._worker.optimizer_step.held([self._trainer.optimizer]))

    def _on_step_begin(self, emit: Emit) -> Any:
        self._evaluations.announce_delegated()
        return emit()

    def _on_substep_end(self, emit: Emit) -> Any:
        if self._micro_steps.is_in_padding:
            return self._trainer.control
        return emit()

    def _on_pre_optimizer_step(self, emit: Emit) -> Any:
        if not self._is_own_step:
            return self._trainer.control
        return emit()

    def _on_optimizer_step(self, emit: Emit) -> Any:
        """End one step of the job. The callbacks get the event only if this worker has trained that step."""
        worker = self._worker
        loss = self._micro_steps.loss
        self._held_optimizer.close()
        if self._is_own_step:
            control = emit()
            self._totals.end_step(worker.batch_share)
            worker.compare_rates(self._step)
            self._note_own_step()
            loss.end_own_step()
        else:
            control = self._trainer.control
            self._totals.end_step(0.0)
            if not worker.has_trained:
                loss.unknown_steps += 1
        self._epoch_is_over = worker.epoch_position(self._step).is_last
        self._step += 1
        self._make_extra_steps(until=self._step)
        loss.clear()
        return control

    def _note_own_step(self) -> None:
        if not self._worker.repeats:
            self._report_step()
        self._micro_steps.loss.is_new = True
        self._evaluations.has_trained = True
        self._checkpoints.has_trained = True

    def _report_step(self) -> None:
        """Tell the session about the step. Global updates may change the weights here."""
        optimizer = self._trainer.optimizer
        if self._generations is None:
            self._callback.count_step(optimizer, self._worker.rank_items, self._micro_steps.gradient_scale)
        else:
            self._callback._count_completions(optimizer, self._generations.completions)
            self._generations.completions = 0

    def _make_extra_steps(self, until: int) -> None:
        """Make optimizer steps without the Trainer's loop, until the job has done so many steps."""
        trainer = self._trainer
        args = trainer.args
        for batches in self._worker.extra_steps(until):
            self._micro_steps.accumulate(batches)
            if (args.max_grad_norm or 0) > 0:
                trainer.accelerator.clip_grad_norm_(trainer.model_wrapped.parameters(), args.max_grad_norm)
            trainer.callback_handler.on_pre_optimizer_step(args, trainer.state, trainer.control)
            trainer.optimizer.step()
            self._call_event("on_optimizer_step", args, trainer.state, trainer.control)
            self._note_own_step()
        self.leave_if_necessary()

    def _on_step_end(self, emit: Emit) -> Any:
        scheduler = self._trainer.lr_scheduler
        if self._trainer.accelerator.optimizer_step_was_skipped and not is_a(scheduler, *_METRIC_SCHEDULERS):
            scheduler.step()  # An overflow on one worker must not delay its schedule.
        return self._adjust(emit())

    def _adjust(self, control: Any) -> Any:
        """Adjust what the callbacks have asked for after a step or an epoch."""
        if control.should_log:
            control.should_log = self._log.prepare(self._step)
        if self._step <= self._worker.first_step:  # The job has no evaluations from before its start.
            control.should_evaluate = False
        self._stop_if_asked(control)
        return control

    def _stop_if_asked(self, control: Any) -> None:
        """End the job if a callback stops the training, and the training if the job has ended."""
        worker = self._worker
        if control.should_training_stop and not worker.finished and not worker.is_signalled:
            if worker.repeats:
                self._report_step()
            worker.stop(self._step, "a callback asked for it")
        if worker.finished:
            control.should_training_stop = True

    # --- the end of an epoch, and of the job --------------------------------------------------------------

    def _on_epoch_end(self, emit: Emit) -> Any:
        control = self._trainer.control
        worker = self._worker
        self._held_optimizer.close()
        if self._step >= worker.total_steps:  # The script may have resumed from its last checkpoint.
            self._make_extra_steps(until=worker.total_steps)
        if control.should_training_stop and not worker.finished and worker.is_signalled:
            self._leave()
        if control.should_epoch_stop and not self._epoch_is_over and not control.should_training_stop:
            self._skip_rest_of_epoch()
        control = self._adjust(emit())
        if control.should_training_stop:
            self._checkpoints.hide_best()
        return control

    def _skip_rest_of_epoch(self) -> None:
        worker = self._worker
        if not worker.epoch_steps or self._trainer.args.max_steps > 0 or worker.total_steps % worker.epoch_steps:
            raise UsageError(
                "a callback set should_epoch_stop, which a job can follow only if its length is in whole epochs: "
                "set num_train_epochs instead of max_steps"
            )
        first_skipped = self._step
        self._step += worker.epoch_steps - worker.epoch_position(self._step).index
        worker.skip(first_skipped, self._step)
        self._make_extra_steps(until=self._step)

    def _on_save(self, emit: Emit) -> Any:
        if self._checkpoints.has_saved:
            control = emit()
        else:
            control = self._trainer.control
        self._stop_if_asked(control)
        if control.should_training_stop:
            self._checkpoints.hide_best()
        return control

    def _on_train_end(self, emit: Emit) -> Any:
        """Leave an unfinished job. In a finished one, settle the last evaluations and the best checkpoint."""
        worker = self._worker
        control = self._trainer.control
        if self._step >= worker.total_steps:  # The script has resumed from its last checkpoint.
            self._make_extra_steps(until=worker.total_steps)
        control.should_training_stop = True
        self._stop_if_asked(control)
        if not worker.finished:
            self._leave()
        self._evaluations.announce_delegated(waits=True)
        worker.announce_end(self._trainer.state.global_step)
        self._checkpoints.settle_best(self._evaluations.has_missed_some)
        self._checkpoints.discard_surplus()
        self._stack.close()
        with self._callback.ending(worker):
            return emit()

    def leave_if_necessary(self) -> None:
        """End the script if the worker cannot get the final model, or has got a signal."""
        if self._worker.must_leave:
            self._leave()

    def _leave(self) -> None:
        self._stack.close()
        self._callback.leave_job(self._worker)
