"""Computes the gradient of a worker's part of a step, through the `Trainer`'s own `training_step`.

The Trainer asks for `gradient_accumulation_steps` micro-batches in every step. A step with fewer is padded with
entries that cost nothing. Its losses are normalized as in a whole step, and its gradient is then scaled up for the
missing micro-batches. With an accumulation of 4, a worker that has one micro-batch gets three entries of padding,
and its gradient is multiplied by 4. The tokens of the missing ones are estimated (`token_weights.py`).
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from typing import Any

import torch

from anabranch.engines.job_worker.worker import JobWorker
from anabranch.workers.common.notes import rank_and_size
from anabranch.workers.common.patching import wrap


class Padding(dict[str, Any]):
    """An empty micro-batch, which fills a step up to the Trainer's number of accumulation steps."""


@dataclass
class _EarlyGradient:
    """The gradient of a step that was computed ahead of its turn."""

    losses: list[torch.Tensor]  # of the micro-batches that the Trainer has yet to ask for
    gradients: list[tuple[torch.nn.Parameter, torch.Tensor]]

    def next_loss(self) -> torch.Tensor:
        """The first call also puts the gradients back."""
        while self.gradients:
            parameter, gradient = self.gradients.pop()
            parameter.grad = gradient if parameter.requires_grad else None
        return self.losses.pop(0)


class LoggedLoss:
    """The training loss for the Trainer's log. That averages all steps, so a skipped one repeats the last loss.

    Attributes:
        current: The sum of this worker's losses in the current step.
        last: The loss of its last own step.
        unknown_steps: The steps that it has passed before its first own one, which take that step's loss.
        is_new: Whether it has trained since the Trainer last logged a loss.
    """

    def __init__(self, device: torch.device) -> None:
        self.current = torch.zeros((), device=device)
        self.last = self.current
        self.unknown_steps = 0
        self.is_new = False

    def add(self, loss: torch.Tensor) -> torch.Tensor:
        """Add the loss of an own micro-batch, and return what the Trainer should count for it."""
        self.current = self.current + loss
        if self.unknown_steps:
            return loss * (1 + self.unknown_steps)
        return loss

    def end_own_step(self) -> None:
        self.last = self.current
        self.unknown_steps = 0

    def clear(self) -> None:
        self.current = torch.zeros_like(self.current)


class MicroSteps:
    """Trains a worker's part of a step, by patching the Trainer's `training_step` and clipping until `stack` closes.

    For each of the Trainer's steps, `SharedLoop` calls `reset`, then `begin` if the step is this worker's own, and
    hands the result of `padded` to the Trainer. For a step outside the Trainer's loop, it calls `accumulate`.

    Attributes:
        batches: This worker's own micro-batches in the current step. It is empty in a skipped step.
        gradient_scale: The factor that makes up for the missing micro-batches.
        is_in_padding: Whether the Trainer's latest micro-batch was padding.
        loss: What the Trainer is told about the loss.
    """

    def __init__(self, trainer: Any, callback: Any, worker: JobWorker, stack: ExitStack) -> None:
        self._trainer = trainer
        self._callback = callback
        self._worker = worker
        self._get_batch_samples = trainer.get_batch_samples
        # A trainer that collects or generates a step's batches itself may normalize its loss by them.
        collects_itself = getattr(self._get_batch_samples, "__module__", "") != "transformers.trainer"
        self._normalizes_itself = worker.groups is None and (worker.script.whole_steps or collects_itself)
        counter = getattr(trainer, "_get_num_items_in_batch", self._get_batch_samples)
        self._counts_itself = collects_itself or getattr(counter, "__module__", "") != "transformers.trainer"

        self.batches: list[Any] = []
        self._token_weight = 1.0
        self.gradient_scale = 1.0
        self.is_in_padding = False
        self.loss = LoggedLoss(trainer.args.device)
        self._count_alone = worker.script.accumulation  # the step's micro-batches when the script runs alone
        self._count_begun = 0
        self._count_padded = 0
        self._operations_per_token = 0
        self._padding: Padding | None = None
        self._gradient_norm: Any = None
        self._early: _EarlyGradient | None = None
        wrap(stack, trainer, "training_step", self._training_step)
        wrap(stack, trainer.accelerator, "clip_grad_norm_", self._clip_grad_norm)
        wrap(stack, trainer, "floating_point_ops", self._count_operations)

    @property
    def is_own(self) -> bool:
        """Whether this worker makes the current step, and does not skip it."""
        return bool(self.batches)

    def reset(self, count_alone: int) -> None:
        """A step begins that has so many micro-batches when the script runs alone."""
        self.batches = []
        self._count_alone = count_alone

    def begin(self, batches: list[Any]) -> Any:
        """Begin an own step, and return the `num_items_in_batch` that a whole step with these micro-batches has.

        A loss may be divided by that number, by the accumulation, or not at all, as in a model that ignores its
        keyword arguments. With a whole step's divisors, one factor is right for all of them.
        """
        self._callback.begin_step(batches)
        self._count_begun = 0
        device = self._trainer.args.device
        self.batches, items = self._get_batch_samples(self._on_device(batches), len(batches), device)
        if self._normalizes_itself:
            self.gradient_scale = 1.0
        else:
            self.gradient_scale = max(1.0, self._count_alone / len(batches))
        items = self._weigh_tokens(batches, items)
        if items is None or self.gradient_scale == 1:
            return items
        if self.gradient_scale.is_integer():
            return items * int(self.gradient_scale)
        return items * self.gradient_scale

    def _weigh_tokens(self, batches: list[Any], items: Any) -> Any:
        """Return the divisor that gives the part's tokens their weight, or else set a factor on its gradient.

        A divided micro-batch gets the factor, because its loss may ignore the divisor and take its own mean.
        """
        tokens = self._worker.tokens
        weight = tokens.weight_if_divided(batches[0], in_step=items is not None)
        self._token_weight = 1.0 if weight is None else weight
        if weight == 0 and items is not None:
            return items + 1
        if weight is not None or items is None or not tokens.has_weights or len(batches) >= self._count_alone:
            return items
        is_number = items.numel() == 1 if isinstance(items, torch.Tensor) else isinstance(items, int | float)
        if not is_number:
            self._worker.keep_steps_whole("the trainer counts the items of a step in its own way")
            return items
        if self._counts_itself or rank_and_size()[1] > 1:
            count = float(items)  # This waits for the device.
        else:
            count = sum(tokens.count_labels(batch) or 0 for batch in batches)
        weight = tokens.weight_in_step(count, len(batches))
        if weight == 1:
            return items
        return items / weight if weight else items + 1  # Without labels, the loss is 0 and must not become NaN.

    def _on_device(self, batches: list[Any]) -> Iterator[Any]:
        """Move a step's micro-batches as Accelerate's loader does when the script runs alone."""
        loader = self._worker.script.loader
        if not hasattr(loader, "base_dataloader") or getattr(loader, "device", None) is None:
            return iter(batches)
        send_to_device = import_module("accelerate.utils").send_to_device
        non_blocking = getattr(loader, "_non_blocking", False)
        return (send_to_device(batch, loader.device, non_blocking=non_blocking) for batch in batches)

    def padded(self, count: int) -> list[Any]:
        """Return `count` micro-batches for the Trainer. The own ones come last, where it steps the optimizer."""
        if self.batches:
            self._padding = _without_rows(self.batches[0])
        elif self._padding is None:
            self._padding = _without_rows(self._worker.sample_batch())
        self._count_padded = count - len(self.batches)
        return [self._padding] * self._count_padded + list(self.batches)

    def compute_early(self) -> None:
        """Compute a late joiner's first gradient now, and apply it once the joiner has caught up.

        The script's callbacks expect that a batch has run before any `on_step_end`, and this costs no extra batch.
        """
        if self._early is not None:
            return
        batches = self._worker.peek()
        if not batches:
            return
        # A loss may remove the labels from its batch, which the Trainer counts again later.
        losses = self.accumulate([copy.copy(batch) for batch in batches])
        parameters = self._trainer.model.parameters()
        gradients = [(parameter, parameter.grad) for parameter in parameters if parameter.grad is not None]
        self._trainer.model_wrapped.zero_grad()
        self._early = _EarlyGradient(losses, gradients)
        self.batches = []
        self.loss.current = 0 * self.loss.current

    def accumulate(self, batches: list[Any]) -> list[torch.Tensor]:
        """Compute a step's gradient outside the Trainer's loop, and return the losses of its micro-batches."""
        trainer = self._trainer
        accelerator = trainer.accelerator
        model = trainer.model_wrapped
        model.zero_grad()
        items = self.begin(batches)
        losses = []
        for number, inputs in enumerate(self.batches, 1):
            accelerator.sync_gradients = number == len(self.batches)
            with nullcontext() if accelerator.sync_gradients else accelerator.no_sync(model):
                losses.append(trainer.training_step(model, inputs, items))
        return losses

    def _training_step(self, original: Callable[..., Any], model: Any, inputs: Any, *more: Any, **named: Any) -> Any:
        """Train one of this worker's micro-batches. For a padding one, only return a loss for the Trainer's log."""
        self.is_in_padding = isinstance(inputs, Padding)
        if self.is_in_padding and self.batches:
            return torch.zeros_like(self.loss.current)
        if self.is_in_padding:
            return self.loss.last / self._count_padded
        self._trainer.current_gradient_accumulation_steps = round(self.gradient_scale * len(self.batches))
        if self._early is not None and self._early.losses:
            return self.loss.add(self._early.next_loss())
        is_last = self._count_begun + 1 == len(self.batches)
        loss = self._train_or_recover(partial(original, model, **named), inputs, more)
        factor = self.gradient_scale * self._token_weight
        if factor != 1:
            loss = loss * factor
            if is_last:
                self._worker.optimizer_step.scale_gradients(factor)
        return self.loss.add(loss)

    def _train_or_recover(self, training_step: Callable[..., Any], inputs: Any, more: tuple[Any, ...]) -> Any:
        """Train a micro-batch. If the job's shape or memory makes it fail, compute the step's gradient again."""
        self._count_begun += 1
        try:
            return training_step(inputs, *more)
        except Exception as error:
            batches = self._worker.recover(error, self.batches)
            if not batches:
                raise
        count_begun = self._count_begun
        self._trainer.model_wrapped.zero_grad()
        if batches is not self.batches:  # A divided micro-batch is the only one of its step.
            items = self.begin(batches)
            if more:
                more = (items, *more[1:])
        losses = [training_step(batch, *more) for batch in self.batches[:count_begun]]
        return losses[-1]

    def _count_operations(self, original: Callable[..., int], inputs: Any) -> int:
        """Return a micro-batch's floating-point operations, without counting the model's parameters each time."""
        if isinstance(inputs, Padding):
            return 0
        name = getattr(self._trainer.model, "main_input_name", "input_ids")
        tokens = inputs.get(name) if isinstance(inputs, Mapping) else None
        if original.__module__ != "transformers.trainer" or not isinstance(tokens, torch.Tensor):
            return original(inputs)
        self._operations_per_token = self._operations_per_token or original(inputs) // max(1, tokens.numel())
        return self._operations_per_token * tokens.numel()

    def _clip_grad_norm(self, original: Callable[..., Any], *args: Any, **named: Any) -> Any:
        """A skipped step has no gradient, and repeats the last own norm for the log."""
        if self.is_own:
            self._gradient_norm = original(*args, **named)
        return self._gradient_norm


def _without_rows(batch: Any) -> Padding:
    """Keep the batch's tensors without rows, since the Trainer counts their elements."""
    padding = Padding()
    if isinstance(batch, Mapping):
        for name, value in batch.items():
            if isinstance(value, torch.Tensor) and value.ndim:
                padding[name] = value[:0]
    return padding
