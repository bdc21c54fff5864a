"""Notices the steps of a script's optimizers, including those that a gradient scaler skips."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import wraps
from typing import Any

import torch

from anabranch.workers.integrations.patching import replace
from anabranch.workers.model.optimizer_copies import inner


class OptimizerSteps:
    """What the optimizers have done since `reset`.

    Attributes:
        is_void: Whether steps leave the weights as they are, because their gradients are dropped.
    """

    def __init__(
        self,
        optimizers: Sequence[torch.optim.Optimizer],
        after_all: Callable[[], None],
        before_each: Callable[[], None] = lambda: None,
    ) -> None:
        """`after_all` is called once, when every optimizer has made or skipped a step."""
        self.optimizers = [inner(optimizer) for optimizer in optimizers]
        self._after_all, self._before_each = after_all, before_each
        self.is_void = False
        self.reset()

    def reset(self) -> None:
        self.made: set[int] = set()
        self.tried: set[int] = set()
        self._depth = 0  # A subclass's step may call its base's, which runs the hooks again.

    def install(self, stack: ExitStack) -> None:
        outside_graphs: Any = torch.compiler.disable
        for optimizer in self.optimizers:
            if hasattr(optimizer, "_optimizer_step_pre_hooks"):  # A wrapper may skip the constructor of its base.
                stack.enter_context(optimizer.register_step_pre_hook(outside_graphs(self._before_step)))
                stack.enter_context(optimizer.register_step_post_hook(outside_graphs(self._after_step)))
        # Scripts and libraries hide their scalers, and a skipped step reaches no hook of the optimizer.
        scaled_step = torch.amp.GradScaler.step

        @wraps(scaled_step)
        def step(scaler: Any, optimizer: Any, *args: Any, **named: Any) -> Any:
            result = scaled_step(scaler, optimizer, *args, **named)
            is_due = getattr(getattr(optimizer, "gradient_state", None), "sync_gradients", True)  # Accelerate's
            if is_due and any(inner(optimizer) is one for one in self.optimizers):
                self._note(inner(optimizer))
            return result

        replace(stack, torch.amp.GradScaler, "step", step)

    def parameters(self) -> Iterator[torch.Tensor]:
        return (one for optimizer in self.optimizers for one in _parameters(optimizer))

    def rates(self) -> list[Any]:
        return [group.get("lr") for optimizer in self.optimizers for group in optimizer.param_groups]

    def _before_step(self, optimizer: Any, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        self._before_each()
        self._depth += 1
        if not self.is_void:
            return None
        _drop_gradients(optimizer)
        if not callable(closure := named.get("closure", args[1] if len(args) > 1 else None)):
            return None

        def without_gradients() -> Any:
            loss = closure()
            _drop_gradients(optimizer)
            return loss

        if "closure" in named:
            return args, named | {"closure": without_gradients}
        return (args[0], without_gradients, *args[2:]), named

    def _after_step(self, optimizer: Any, *_: object) -> None:
        self._depth -= 1
        if not self._depth:
            self.made.add(id(optimizer))
            self._note(optimizer)

    def _note(self, optimizer: Any) -> None:
        if id(optimizer) not in self.tried:
            self.tried.add(id(optimizer))
            if len(self.tried) == len(self.optimizers):
                self._after_all()


def _parameters(optimizer: Any) -> Iterator[torch.Tensor]:
    return (one for group in optimizer.param_groups for one in group["params"])


def _drop_gradients(optimizer: Any) -> None:
    for parameter in _parameters(optimizer):
        parameter.grad = None
