"""Runs a Hugging Face `Trainer` as a worker of the run's job.

The Trainer's own loop makes every step of the job, so its counters, its scheduler and its hooks are as they
are alone. Only the content of a step changes, through `get_batch_samples` and `training_step`:

- A step with fewer micro-batches than `gradient_accumulation_steps` is padded with entries that cost nothing. Its
  losses are normalized as in a whole step, and its gradient is then scaled up for the missing micro-batches.
- A step that the other workers have done already has only padding, and no optimizer step.
- A worker that is ahead of the job makes further optimizer steps before the Trainer's step ends.
- In GRPO and RLOO, a whole generation counts as one micro-batch here (`trl_generation.py`).
"""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from typing import Any

import torch

from anabranch.errors import UsageError
from anabranch.frontends.huggingface.checkpoints import TrainerCheckpoints, resuming, save_in_turn
from anabranch.frontends.huggingface.evaluation import Evaluations
from anabranch.frontends.huggingface.script import script_of
from anabranch.frontends.huggingface.totals import Totals
from anabranch.frontends.huggingface.trl_generation import Generations, check_trainer
from anabranch.frontends.trainers.membership import Membership
from anabranch.frontends.trainers.supported import check_library, refuse_deepspeed
from anabranch.identity.script import Script
from anabranch.job.worker import JobWorker
from anabranch.workers.common.library_types import is_a
from anabranch.workers.common.patching import replace, wrap, wrap_class
from anabranch.workers.session.generators import training_draws

log = logging.getLogger("anabranch.worker")

Emit = Callable[[], Any]  # gives an event to the callbacks, and returns the `TrainerControl`

_FOLLOW_METRICS = ("torch.optim.lr_scheduler.ReduceLROnPlateau", "transformers.optimization.GreedyLR")
_OF_STEPS = ("on_step_begin", "on_step_end", "on_epoch_end")


def install() -> None:
    """Let every Trainer that has a callback with `share_job` share the job. Other Trainers are unaffected."""
    from transformers.trainer import Trainer

    wrap_class(Trainer, "train", share_training)


def share_training(train: partial[Any], trainer: Any) -> Any:
    """Call the trainer's `train`, within the job if a callback asks for that."""
    import transformers

    callback = next(
        (c for c in trainer.callback_handler.callbacks if isinstance(c, Membership) and c.share_job), None
    )
    if callback is None or callback.loop is not None:  # Both `launch` and the script may have asked.
        return train()
    check_library("transformers", transformers.__version__, trainer)
    _check(trainer.args)
    check_trainer(trainer)
    save_in_turn(trainer)
    with callback, ExitStack() as stack:
        loading = stack.enter_context(ExitStack())
        train = resuming(train, trainer, loading)
        replace(stack, callback, "loop", _SharedLoop(trainer, callback, stack, loading.close))
        return train()


class _Padding(dict[str, Any]):
    """An empty micro-batch."""


@dataclass
class _Early:
    """A step whose gradient was computed ahead of its turn."""

    losses: list[torch.Tensor]  # of the micro-batches that the Trainer has yet to ask for
    gradients: list[tuple[torch.nn.Parameter, torch.Tensor]]

    def resume(self) -> torch.Tensor:
        while self.gradients:
            parameter, gradient = self.gradients.pop()
            parameter.grad = gradient if parameter.requires_grad else None
        return self.losses.pop(0)


class _SharedLoop:
    _worker: JobWorker
    _evaluations: Evaluations
    _checkpoints: TrainerCheckpoints
    _totals: Totals

    def __init__(self, trainer: Any, callback: Any, stack: ExitStack, loaded: Callable[[], None]) -> None:
        """`loaded` is called once the Trainer has read its checkpoint."""
        self._trainer = trainer
        self._callback = callback
        self._loaded = loaded
        self._training = stack.enter_context(ExitStack())  # `auto_find_batch_size` may begin it again
        self._skipping = stack.enter_context(ExitStack())
        self._is_training = False
        self._emit = trainer.callback_handler.call_event
        wrap(stack, trainer.callback_handler, "call_event", self._call_event)

    def _call_event(self, original: Callable[..., Any], event: str, *args: Any, **named: Any) -> Any:
        emit = partial(original, event, *args, **named)
        if event == "on_train_begin":
            return self._on_train_begin(emit)
        if not self._is_training:
            return emit()
        if self._worker.must_leave and event != "on_optimizer_step":  # A step that was made is counted first.
            self._leave()
        if self._evaluations.defers(event, named):
            return self._trainer.control
        if self._has_only_skipped and event in _OF_STEPS:
            emit = partial(self._emit_without_outputs, emit, event)
        return getattr(self, f"_{event}", lambda emit: emit())(emit)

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
                    if hook not in self._failed:
                        log.warning("%s is passed over for steps that other workers have trained: %r", hook, error)
                    self._failed.add(hook)
        return control

    # --- the start ----------------------------------------------------------------------------------------

    def script(self) -> Script:
        return script_of(self._trainer, self._callback.own_data)

    def _on_train_begin(self, emit: Emit) -> Any:
        trainer = self._trainer
        callback = self._callback
        stack = self._training
        self._is_training = False
        stack.close()
        self._loaded()
        control = emit()
        args = trainer.args
        script = self.script()
        stack.enter_context(callback.session.notice.watching())
        stack.enter_context(training_draws(callback.session.data_seed, reseed=callback.reseed))
        self._worker = JobWorker(callback.session, script, stack)
        self._step = script.start  # the job's steps that the Trainer has passed
        self._evaluations = Evaluations(trainer, self._worker, lambda: self._step, self._stop_if_asked, stack)
        self._checkpoints = TrainerCheckpoints(trainer, self._worker, lambda: self._step, stack)
        self._totals = Totals(trainer)
        self._batches: list[Any] = []  # this worker's own in the current step
        self._empty: _Padding | None = None
        self._is_padding = False
        self._epoch_is_over = False
        self._has_loss = False
        self._loss = self._last_loss = torch.zeros((), device=args.device)
        self._unknown_losses = 0  # steps before this worker's first
        self._padding = 0  # entries of the current step
        self._count = script.accumulation  # micro-batches of the current step when the script runs alone
        self._factor = 1.0  # that makes up for the missing ones
        self._done = 0  # own micro-batches of the current step
        self._norm: Any = None
        self._has_only_skipped = False
        self._has_own_step = False  # in this epoch
        self._failed: set[str] = set()
        self._early: _Early | None = None
        self._fetch = trainer.get_batch_samples
        # A trainer that collects or generates a step's batches itself may normalize its loss by them.
        groups = self._worker.groups
        self._normalizes_itself = groups is None and (
            script.whole_steps or getattr(self._fetch, "__module__", "") != "transformers.trainer"
        )
        if groups is None:
            self._generations = None
        else:
            self._generations = Generations(trainer, groups, stack)
        wrap(stack, trainer, "get_batch_samples", self._get_batch_samples)
        wrap(stack, trainer, "training_step", self._training_step)
        wrap(stack, trainer.accelerator, "clip_grad_norm_", self._clip_grad_norm)
        self._is_training = True
        if self._worker.must_leave:
            self._leave()
        return control

    def _on_epoch_begin(self, emit: Emit) -> Any:
        control = emit()
        self._epoch_is_over = False
        self._has_only_skipped = False
        self._has_own_step = False
        self._worker.begin_epoch()
        return control

    # --- a step -------------------------------------------------------------------------------------------

    def _get_batch_samples(self, _original: Any, _batches: Any, count: int, *_: Any) -> Any:
        worker = self._worker
        if self._epoch_is_over or self._step >= worker.total_steps:  # The Trainer then ends a stream's epoch.
            return [], None
        self._batches = []
        self._count = count
        items = None
        if worker.groups is not None:
            self._count = count * worker.groups.per_step // worker.script.accumulation
        self._totals.begin_step()
        if worker.has_turn(self._step, self._count):
            batches = worker.take(self._step)
            items = self._begin(batches)
            self._empty = _emptied(self._batches[0])
        elif worker.must_leave:
            self._leave()
        else:
            if not worker.has_trained and not self._early and _has_own_step_hooks(self._trainer):
                self._compute_early()
            self._skipping.enter_context(worker.optimizer_step.held([self._trainer.optimizer]))
        self._has_own_step |= bool(self._batches)
        self._has_only_skipped = not self._has_own_step
        if self._empty is None:
            self._empty = _emptied(worker.sample())
        self._padding = count - len(self._batches)
        return [*[self._empty] * self._padding, *self._batches], items

    def _begin(self, batches: list[Any]) -> Any:
        """Begin an own step, and return the `num_items_in_batch` that a whole step of such micro-batches has.

        A loss may be divided by that number, by the accumulation, or not at all, as in a model that ignores its
        keyword arguments. With a whole step's divisors, one factor is right for all of them.
        """
        self._batches, items = self._fetch(self._on_device(batches), len(batches), self._trainer.args.device)
        if self._normalizes_itself:
            self._factor = 1.0
        else:
            self._factor = max(1.0, self._count / len(batches))
        if items is None or self._factor == 1:
            return items
        return items * (int(self._factor) if self._factor.is_integer() else self._factor)

    def _on_device(self, batches: list[Any]) -> Iterator[Any]:
        """Move a step's micro-batches as Accelerate's loader does when the script runs alone."""
        self._callback.begin_step(batches)
        self._done = 0
        loader = self._worker.script.loader
        if not hasattr(loader, "base_dataloader") or (device := getattr(loader, "device", None)) is None:
            return iter(batches)
        send = import_module("accelerate.utils").send_to_device
        return (send(batch, device, non_blocking=getattr(loader, "_non_blocking", False)) for batch in batches)

    def _compute_early(self) -> None:
        """Compute a late joiner's first gradient now, and apply it once the joiner has caught up.

        The script's callbacks expect that a batch has run before any `on_step_end`, and this costs no extra batch.
        """
        batches = self._worker.peek()
        if batches:
            # A loss may remove the labels from its batch, which the Trainer counts again later.
            losses = self._accumulate([copy.copy(batch) for batch in batches])
            gradients = [
                (parameter, parameter.grad)
                for parameter in self._trainer.model.parameters()
                if parameter.grad is not None
            ]
            self._trainer.model_wrapped.zero_grad()
            self._early = _Early(losses, gradients)
            self._batches = []
            self._loss = 0 * self._loss

    def _training_step(self, original: Callable[..., Any], model: Any, inputs: Any, *more: Any, **named: Any) -> Any:
        """The Trainer averages the returned losses over all steps, so a skipped step repeats the last own loss."""
        self._is_padding = isinstance(inputs, _Padding)
        if self._is_padding:
            if self._batches:
                return torch.zeros_like(self._loss)
            return self._last_loss / self._padding
        self._trainer.current_gradient_accumulation_steps = round(self._factor * len(self._batches))
        if self._early and self._early.losses:
            loss = self._early.resume()
        else:
            is_last = self._done + 1 == len(self._batches)
            loss = self._train(partial(original, model, **named), inputs, more)
            if self._factor != 1:
                loss = loss * self._factor
                self._worker.optimizer_step.scale_gradients(self._factor if is_last else 1)
        self._loss = self._loss + loss
        if self._unknown_losses:
            return loss * (1 + self._unknown_losses)
        return loss

    def _train(self, step: Callable[..., Any], inputs: Any, more: tuple[Any, ...]) -> Any:
        """Train a micro-batch. If the job's shape or memory makes it fail, compute the step's gradient again."""
        self._done += 1
        try:
            return step(inputs, *more)
        except Exception as error:
            batches = self._worker.recover(error, self._batches)
            if not batches:
                raise
        done = self._done
        self._trainer.model_wrapped.zero_grad()
        if batches is not self._batches:  # A divided micro-batch is the only one of its step.
            items = self._begin(batches)
            more = (items, *more[1:]) if more else more
        return [step(batch, *more) for batch in self._batches[:done]][-1]

    def _clip_grad_norm(self, original: Callable[..., Any], *args: Any, **named: Any) -> Any:
        if self._batches:
            self._norm = original(*args, **named)
        return self._norm

    def _on_step_begin(self, emit: Emit) -> Any:
        self._evaluations.announce_delegated()
        return emit()

    def _on_substep_end(self, emit: Emit) -> Any:
        if self._is_padding:
            return self._trainer.control
        return emit()

    def _on_pre_optimizer_step(self, emit: Emit) -> Any:
        if self._batches:
            return emit()
        return self._trainer.control

    def _on_optimizer_step(self, emit: Emit) -> Any:
        trainer = self._trainer
        worker = self._worker
        self._skipping.close()
        control = emit() if self._batches else trainer.control
        self._totals.end_step(worker.part if self._batches else 0.0)
        if self._batches:
            worker.compare_rates(self._step)
            self._note_own_step()
            self._last_loss = self._loss
            self._unknown_losses = 0
        elif not worker.has_trained:
            self._unknown_losses += 1
        self._epoch_is_over = worker.place(self._step).is_last
        self._step += 1
        self._train_until(self._step)
        self._loss = torch.zeros_like(self._loss)
        return control

    def _note_own_step(self) -> None:
        if not self._worker.repeats:
            self._count_step()
        self._has_loss = True
        self._evaluations.has_trained = True
        self._checkpoints.has_trained = True

    def _count_step(self) -> None:
        if self._generations is None:
            self._callback.count_step(self._trainer.optimizer, self._worker.rank_items, self._factor)
        else:
            self._callback._count_completions(self._trainer.optimizer, self._generations.completions)
            self._generations.completions = 0

    def _train_until(self, step: int) -> None:
        """Make optimizer steps without the Trainer's loop, until the job has done `step` steps."""
        trainer = self._trainer
        accelerator = self._trainer.accelerator
        model = self._trainer.model_wrapped
        for batches in self._worker.extra_steps(step):
            self._accumulate(batches)
            if (trainer.args.max_grad_norm or 0) > 0:
                accelerator.clip_grad_norm_(model.parameters(), trainer.args.max_grad_norm)
            trainer.callback_handler.on_pre_optimizer_step(trainer.args, trainer.state, trainer.control)
            trainer.optimizer.step()
            self._emit("on_optimizer_step", trainer.args, trainer.state, trainer.control)
            self._note_own_step()
        if self._worker.must_leave:
            self._leave()

    def _accumulate(self, batches: list[Any]) -> list[torch.Tensor]:
        """Compute a step's gradient outside the Trainer's loop, and return the losses of its micro-batches."""
        trainer = self._trainer
        accelerator = self._trainer.accelerator
        model = self._trainer.model_wrapped
        model.zero_grad()
        items = self._begin(batches)
        losses = []
        for number, inputs in enumerate(self._batches, 1):
            accelerator.sync_gradients = number == len(self._batches)
            with nullcontext() if accelerator.sync_gradients else accelerator.no_sync(model):
                losses.append(trainer.training_step(model, inputs, items))
        return losses

    def _on_step_end(self, emit: Emit) -> Any:
        scheduler = self._trainer.lr_scheduler
        if self._trainer.accelerator.optimizer_step_was_skipped and not is_a(scheduler, *_FOLLOW_METRICS):
            scheduler.step()  # An overflow on one worker must not delay its schedule.
        return self._decide(emit())

    def _decide(self, control: Any) -> Any:
        """Adjust what the callbacks have asked for after a step or an epoch."""
        control.should_log &= self._has_loss
        control.should_evaluate &= self._step > self._worker.first_step
        self._has_loss &= not control.should_log
        self._stop_if_asked(control)
        return control

    def _stop_if_asked(self, control: Any) -> None:
        worker = self._worker
        if control.should_training_stop and not worker.finished and not worker.is_signalled:
            if worker.repeats:
                self._count_step()
            worker.stop(self._step, "a callback asked for it")
        control.should_training_stop |= worker.finished

    # --- the end of an epoch, and of the job --------------------------------------------------------------

    def _on_epoch_end(self, emit: Emit) -> Any:
        control = self._trainer.control
        worker = self._worker
        self._skipping.close()
        if self._step >= worker.total_steps:  # The script may have resumed from its last checkpoint.
            self._train_until(worker.total_steps)
        if control.should_training_stop and not worker.finished and worker.is_signalled:
            self._leave()
        if control.should_epoch_stop and not self._epoch_is_over and not control.should_training_stop:
            self._skip_rest_of_epoch()
        control = self._decide(emit())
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
        cut = self._step
        self._step = self._step + worker.epoch_steps - worker.place(self._step).index
        worker.skip(cut, self._step)
        self._train_until(self._step)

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
        worker = self._worker
        control = self._trainer.control
        if self._step >= worker.total_steps:  # The script has resumed from its last checkpoint.
            self._train_until(worker.total_steps)
        control.should_training_stop = True
        self._stop_if_asked(control)
        if not worker.finished:
            self._leave()
        self._evaluations.announce_delegated(waits=True)
        worker.announce_end(self._trainer.state.global_step)
        self._checkpoints.settle_best(self._evaluations.has_missed_some)
        self._is_training = False
        self._training.close()
        with self._callback.ending(worker):
            return emit()

    def _leave(self) -> None:
        self._is_training = False
        self._training.close()
        self._callback.leave_job(self._worker)


def _has_own_step_hooks(trainer: Any) -> bool:
    modules = (
        getattr(callback.on_step_end, "__module__", "") or "" for callback in trainer.callback_handler.callbacks
    )
    return any(module.partition(".")[0] not in ("transformers", "trl", "anabranch") for module in modules)


def _emptied(batch: Any) -> _Padding:
    """Keep the batch's tensors without rows, since the Trainer counts their elements."""
    named = batch.items() if isinstance(batch, Mapping) else ()
    return _Padding({name: value[:0] for name, value in named if isinstance(value, torch.Tensor) and value.ndim})


def _check(args: Any) -> None:
    refuse_deepspeed(args)  # before it takes minutes to start
    parallel = getattr(args, "parallelism_config", None)
    for name in ("tp_size", "cp_size", "sp_size"):
        size = getattr(parallel, name, None) or 1
        if size > 1:
            raise UsageError(
                f"parallelism_config.{name} = {size}: a shared job gives every rank other examples, so it must be 1"
            )
