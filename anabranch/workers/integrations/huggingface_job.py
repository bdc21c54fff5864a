"""Runs a Hugging Face `Trainer` as a worker of the run's job.

The Trainer's own loop still makes the steps, but the job supplies its batches and its step count:

- To the loop, an epoch never ends by itself. It is ended when the job crosses an epoch.
- A step with fewer micro-batches than `gradient_accumulation_steps` is padded with entries that cost nothing.
- Callbacks get one `on_step_end` for each step of the *job*, so every `global_step % n == 0` occurs on every worker.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from typing import Any

import torch

from anabranch.errors import UsageError
from anabranch.workers import data_order
from anabranch.workers.integrations.independence import has_independent_examples
from anabranch.workers.integrations.membership import Membership
from anabranch.workers.integrations.patching import replace, wrap, wrap_class
from anabranch.workers.job.job import Job

ENDLESS = 2**40  # steps per epoch, as the Trainer's loop sees them


def install() -> None:
    """Let every Trainer that has a callback with `share_job` share the job. Other Trainers are unaffected."""
    from transformers.trainer import Trainer

    wrap_class(Trainer, "train", share)


def share(train: Callable[[], Any], trainer: Any) -> Any:
    """Call the trainer's `train`, within the job if a callback asks for that."""
    callback = next(
        (c for c in trainer.callback_handler.callbacks if isinstance(c, Membership) and c.share_job), None
    )
    if callback is None or "_shared_loop" in vars(trainer):  # Both `launch` and the script may have asked.
        return train()
    with ExitStack() as stack, callback:
        replace(stack, trainer, "_shared_loop", _SharedLoop(trainer, callback, stack))
        return train()


class _Padding(dict[str, Any]):
    """An empty micro-batch."""


class _EndlessLoader:
    """Stands in for the training loader, whose batches the job loads."""

    def __init__(self, loader: Any, length: int) -> None:
        self._loader, self._length = loader, length

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[Any]:
        return iter(())

    def __getattr__(self, name: str) -> Any:
        if name in ("set_epoch", "batch_sampler"):  # The job sets the epochs of the samplers.
            raise AttributeError(name)
        return getattr(self._loader, name)


class _HeldScheduler:
    """Stands in for the scheduler, which the job steps."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler

    def step(self) -> None:
        pass

    def __getattr__(self, name: str) -> Any:
        return getattr(self._scheduler, name)


class _SharedLoop:
    _job: Job

    def __init__(self, trainer: Any, callback: Any, stack: ExitStack) -> None:
        self._trainer, self._callback, self._stack = trainer, callback, stack
        self._loader: Any = None
        self._batches: list[Any] | None = None  # of the next step
        self._adjusting = stack.enter_context(ExitStack())
        self._due: int | None = None  # the step at which the pending evaluation was scheduled
        self._passed: int | None = None  # job steps that the last own step stands for
        self._logged_loss: Any = 0.0
        self._report: Callable[..., None] | None = None
        self._loaded_best: bool | None = None
        handler = trainer.callback_handler
        for name in ("get_train_dataloader", "set_initial_training_values", "get_batch_samples", "training_step"):
            wrap(stack, trainer, name, getattr(self, f"_{name}"))
        for name in ("_maybe_log_save_evaluate", "_evaluate", "_load_best_model"):
            wrap(stack, trainer, name, getattr(self, name))
        for name in ("on_train_begin", "on_step_end", "on_train_end"):
            wrap(stack, handler, name, getattr(self, f"_{name}"))
        replace(stack, trainer.args, "ignore_data_skip", True)

    # --- the start ----------------------------------------------------------------------------------------

    def _get_train_dataloader(self, original: Callable[[], Any]) -> Any:
        self._loader = original()
        if not sys._getframe(1).f_code.co_name.endswith("_inner_training_loop"):
            return self._loader  # A subclass asks for its own purposes.
        return _EndlessLoader(self._loader, ENDLESS * self._trainer.args.gradient_accumulation_steps)

    def _set_initial_training_values(self, original: Callable[..., Any], args: Any, loader: Any, *more: Any) -> Any:
        values = list(original(args, self._loader, *more))
        values[1], values[5] = ENDLESS, len(loader)  # steps and micro-batches per epoch
        return tuple(values)

    def _on_train_begin(self, original: Callable[..., Any], args: Any, state: Any, control: Any) -> Any:
        trainer, callback = self._trainer, self._callback
        trainer.callback_handler.train_dataloader = self._loader
        control = original(args, state, control)
        if callback.reseed:
            data_order.reseed_globals(callback.session.data_seed)
        scheduler = trainer.callback_handler.lr_scheduler
        counts_steps = not any(kind.__name__ in ("ReduceLROnPlateau", "GreedyLR") for kind in type(scheduler).__mro__)
        if counts_steps and not isinstance(scheduler, _HeldScheduler):
            replace(self._stack, trainer, "lr_scheduler", _HeldScheduler(scheduler))
        self._job = job = Job(
            callback.session,
            self._loader,
            steps=state.max_steps,
            scheduler=scheduler if counts_steps else None,
            accumulation=args.gradient_accumulation_steps,
            divisible=lambda: has_independent_examples(trainer, self._loader),
            whole_steps=_shares_generations(args),
            own_data=callback.own_data,
            seed=args.seed if args.data_seed is None else args.data_seed,
            start=state.global_step,
        )
        self._batches = job._next()
        # A late joiner begins at the job's step, without the evaluations and saves before it.
        state.global_step = trainer._globalstep_last_logged = trainer._initial_global_step = job.step
        state.epoch = job.step / (job.epoch_steps or job.total_steps)
        if self._batches is None:
            control.should_training_stop = True
            replace(self._stack, trainer.callback_handler, "on_epoch_end", lambda args, state, control: control)
        return control

    # --- a step -------------------------------------------------------------------------------------------

    def _get_batch_samples(self, original: Callable[..., Any], _: Any, count: int, *more: Any) -> Any:
        if self._batches is None:
            return [], None
        batches, items = original(iter(self._batches), len(self._batches), *more)
        self._adjusting.enter_context(self._job._adjusted_rates())
        first = batches[0] if isinstance(batches[0], Mapping) else {}
        empty = {name: value[:0] for name, value in first.items() if isinstance(value, torch.Tensor) and value.ndim}
        return [*[_Padding(empty)] * (count - len(batches)), *batches], items

    def _training_step(self, original: Callable[..., Any], model: Any, inputs: Any, *more: Any, **named: Any) -> Any:
        if isinstance(inputs, _Padding):
            return torch.zeros((), device=self._trainer.args.device)
        self._trainer.current_gradient_accumulation_steps = len(self._batches or ())
        return original(model, inputs, *more, **named)

    def _on_step_end(self, original: Callable[..., Any], args: Any, state: Any, control: Any) -> Any:
        handler, job, before = self._trainer.callback_handler, self._job, state.global_step - 1
        with ExitStack() as stack:
            replace(stack, handler, "callbacks", [self._callback])
            control = original(args, state, control)
        self._adjusting.close()
        self._batches = job._next()
        epoch_steps, self._passed = job.epoch_steps or job.total_steps, job.step - before
        state.global_step, state.epoch = before, before / epoch_steps
        with ExitStack() as stack:
            replace(stack, handler, "callbacks", [one for one in handler.callbacks if one is not self._callback])
            for step in range(before + 1, job.step + 1):
                state.global_step, state.epoch = step, step / epoch_steps
                control = original(args, state, control)
                ends_epoch = step % epoch_steps == 0
                control.should_epoch_stop |= ends_epoch
                if self._due is None and (control.should_evaluate or (ends_epoch and args.eval_strategy == "epoch")):
                    self._due = step
        control.should_training_stop |= self._batches is None
        return control

    # --- evaluation and the end ---------------------------------------------------------------------------

    def _maybe_log_save_evaluate(self, original: Callable[..., Any], loss: Any, *more: Any, **named: Any) -> None:
        trainer, job = self._trainer, self._job
        if self._passed is not None:  # The Trainer divides this sum by the job's steps, not by its own.
            loss.sub_(self._logged_loss).mul_(self._passed).add_(self._logged_loss)
        stopped, self._passed = trainer.control.should_training_stop, None
        with ExitStack() as stack:
            if trainer.control.should_evaluate:
                # The final model is evaluated for the last step, even if an earlier evaluation was still due.
                step, self._due = job.step if self._due is None or job.finished else self._due, None
                self._report = stack.enter_context(job.evaluation(step))
            elif trainer.control.should_save:
                stack.enter_context(job._paused())
            original(loss, *more, **named)
        self._logged_loss, self._report = loss.clone(), None
        if trainer.control.should_training_stop and not stopped:
            job.stop("a callback asked for it after an evaluation")

    def _evaluate(self, original: Callable[..., Any], *more: Any, **named: Any) -> Any:
        metrics, args = original(*more, **named), self._trainer.args
        name = args.metric_for_best_model or "loss"
        metric = metrics.get(name if name.startswith("eval_") else f"eval_{name}")
        loss = metrics.get("eval_loss", metric)
        if self._report is not None and loss is not None:
            self._report(loss, None if metric is None else -metric if args.greater_is_better else metric)
        return metrics

    def _load_best_model(self, original: Callable[[], None]) -> None:
        self._loaded_best = self._job.load_best()
        if not self._loaded_best and self._job.finished:
            original()

    def _on_train_end(self, original: Callable[..., Any], args: Any, state: Any, control: Any) -> Any:
        if args.load_best_model_at_end and self._loaded_best is None:  # This worker has saved no checkpoint.
            self._job.load_best()
        return original(args, state, control)


def _shares_generations(args: Any) -> bool:
    """Whether the micro-batches of a step train on one batch of generations, as in TRL's GRPO and RLOO."""
    if not (shared := getattr(args, "steps_per_generation", None)):
        return False
    shared *= getattr(args, "num_iterations", 1)
    if args.gradient_accumulation_steps % shared:
        raise UsageError(
            f"steps_per_generation × num_iterations = {shared}: it must divide gradient_accumulation_steps = "
            f"{args.gradient_accumulation_steps}, because consecutive steps of a shared job run on different machines"
        )
    return True
