"""Counts the tokens and the loss of each of a `Trainer`'s steps, without waiting for the device."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable, Mapping
from typing import Any

import torch

from anabranch.errors import UsageError
from anabranch.workers.common.arguments import whole
from anabranch.workers.common.patching import UncopiedHook
from anabranch.workers.model.token_count import Count

log = logging.getLogger("anabranch.worker")


class StepCounter:
    """Counts tokens and sums the loss over the micro-batches of a step, in a hook on the model's forward pass."""

    def __init__(
        self, model: torch.nn.Module, count: Callable[[Mapping[str, Any]], Count], *, keeps_graphs: bool = False
    ) -> None:
        """With `keeps_graphs`, the hook does nothing in compiled code. Otherwise it interrupts that code."""
        self._count = count
        self._keeps_graphs = keeps_graphs
        self._tokens: Count = 0
        self._loss: torch.Tensor | None = None
        self._step_loss: torch.Tensor | None = None  # the Trainer's own, in case the hook sees none
        self._called = False
        self._warned = False
        self._is_counted = False
        hook = self._after_forward if keeps_graphs else torch.compiler.disable(self._after_forward)  # type: ignore[no-untyped-call]
        self._handle = model.register_forward_hook(UncopiedHook(hook), with_kwargs=True)

    def count_ahead(self, batches: list[Any]) -> None:
        self._tokens = sum(int(self._count(batch)) for batch in batches)
        self._is_counted = True
        self._step_loss = None

    def _after_forward(self, module: torch.nn.Module, args: Any, kwargs: Mapping[str, Any], output: Any) -> None:
        # In compiled code, counters would break the graph or compile it again. `training_step` counts instead.
        if torch.compiler.is_compiling() or self._is_counted or not (module.training and torch.is_grad_enabled()):
            return
        kwargs = _by_name(module, args, kwargs)
        tokens = self._add(kwargs)
        self._called = True
        loss = output.get("loss") if isinstance(output, Mapping) else None
        if isinstance(loss, torch.Tensor) and loss.numel() == 1:
            # With `num_items_in_batch` the model divided by the tokens of the whole step, else by its own.
            share = kwargs.get("num_items_in_batch")
            total = loss.detach().float() * (tokens if share is None else share)
            self._loss = total if self._loss is None else self._loss + total

    def training_step(self, step: Callable[..., Any], model: Any, inputs: Any, *more: Any, **named: Any) -> Any:
        """Run the Trainer's `training_step`, and count its batch if the loss bypassed the model's forward pass."""
        batch = dict(inputs) if isinstance(inputs, Mapping) else {}  # A loss may remove the labels from it.
        self._called = False
        loss = step(model, inputs, *more, **named)
        if self._keeps_graphs and isinstance(loss, torch.Tensor) and loss.numel() == 1:
            if self._step_loss is None:
                self._step_loss = loss.detach()
            else:
                self._step_loss = self._step_loss + loss.detach()
        if not self._called and not self._is_counted:
            try:
                self._add(batch)
            except UsageError as error:
                if not self._warned:
                    log.warning("each step counts as one token: %s", error)
                self._warned = True
        return loss

    def _add(self, inputs: Mapping[str, Any]) -> Count:
        tokens = self._count(inputs)
        if not isinstance(tokens, torch.Tensor):  # a tensor is read at the end of the step
            tokens = whole("tokens", tokens, 0)
        self._tokens = self._tokens + tokens
        return tokens

    def take(self, factor: float = 1.0) -> tuple[int, torch.Tensor | None]:
        """Tokens since the last call, and their mean loss (nats per token; None if the model returned none)."""
        tokens = whole("tokens", self._tokens, 0)
        total = self._loss
        loss: torch.Tensor | None
        if total is not None and tokens:
            loss = total / tokens
        elif self._step_loss is not None and factor != 1:
            loss = factor * self._step_loss
        else:
            loss = self._step_loss
        self._tokens = 0
        self._loss = None
        self._step_loss = None
        self._is_counted = False
        return tokens, loss

    def remove(self) -> None:
        self._handle.remove()


def _by_name(module: torch.nn.Module, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Mapping[str, Any]:
    """Name a forward call's arguments, including positional ones and the entries of a batch mapping."""
    if not args:
        return kwargs
    bound = inspect.signature(module.forward).bind_partial(*args, **kwargs).arguments
    named: dict[str, Any] = {}
    for name, value in bound.items():
        if isinstance(value, tuple):  # *args
            named |= {f"{name}{index}": entry for index, entry in enumerate(value)}
        else:
            named[name] = value
    for value in list(named.values()):
        if isinstance(value, Mapping):
            named = {**value, **named}
    return named
