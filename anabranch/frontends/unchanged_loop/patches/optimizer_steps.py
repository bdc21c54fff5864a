"""Sees every step that the script attempts, and can keep the optimizer's code from running.

Torch's hooks can neither cancel a step nor see one that a gradient scaler skips. Schedulers and Accelerate keep the
bound method, so `step` is wrapped where torch adds its hooks: when the first optimizer of a class is made.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import wraps
from typing import Any, Protocol

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from anabranch.frontends.unchanged_loop.patches.eager import outside_graphs
from anabranch.frontends.unchanged_loop.patches.operations import observed_again, unobserved
from anabranch.workers.common.patching import replace


class StepObserver(Protocol):
    """Is told of each attempted optimizer step, and may suppress it."""

    def before_step(self, optimizer: Optimizer) -> None: ...

    def suppresses(self, optimizer: Optimizer) -> bool:
        """Whether only the hooks and the closure of the current step may run."""

    def after_skipped_step(self, optimizer: Optimizer) -> None:
        """A gradient scaler has found an overflow. No hook has run, and neither has `before_step`."""


def watch_steps(observer: StepObserver, stack: ExitStack) -> None:
    """Report the steps of all optimizers and gradient scalers to the observer, until `stack` closes."""
    add_hooks = Optimizer.profile_hook_step
    scaled_step = torch.amp.GradScaler.step
    attempts = 0

    def pre_hook(optimizer: Optimizer, *_: object) -> None:
        nonlocal attempts
        attempts += 1
        observer.before_step(optimizer)

    def wrap_step(step: Callable[..., Any]) -> Callable[..., Any]:
        wrapped = _unobserved_step(add_hooks(_suppressible(step, observer)))
        vars(wrapped)["__wrapped__"] = step  # As with torch's wrapper, one unwrapping gives a step without hooks.
        return wrapped

    @wraps(scaled_step)
    def noting_step(scaler: Any, optimizer: Any, *args: Any, **named: Any) -> Any:
        nonlocal attempts
        before = attempts
        result = scaled_step(scaler, optimizer, *args, **named)
        is_due = getattr(getattr(optimizer, "gradient_state", None), "sync_gradients", True)  # Accelerate's
        if attempts == before and is_due and scaler.is_enabled():
            attempts += 1
            observer.after_skipped_step(optimizer)
        return result

    stack.enter_context(register_optimizer_step_pre_hook(outside_graphs(pre_hook)))
    replace(stack, Optimizer, "profile_hook_step", staticmethod(wrap_step))
    replace(stack, torch.amp.GradScaler, "step", outside_graphs(noting_step, recursive=False))


def _closure_in(args: tuple[Any, ...], named: dict[str, Any]) -> Any:
    closure = named.get("closure", args[0] if args else None)
    return closure if callable(closure) else None


def _suppressible(step: Callable[..., Any], observer: StepObserver) -> Callable[..., Any]:
    """Wrap an optimizer's `step` so that only its closure runs while the observer suppresses it."""
    suppresses = outside_graphs(observer.suppresses)

    @wraps(step)
    def step_unless_suppressed(optimizer: Optimizer, *args: Any, **named: Any) -> Any:
        if not suppresses(optimizer):
            return step(optimizer, *args, **named)
        closure = _closure_in(args, named)
        if closure is None:
            return None
        with torch.enable_grad():
            return closure()

    return outside_graphs(step_unless_suppressed, recursive=False)


def _unobserved_step(step: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(step)
    def unobserved_step(optimizer: Optimizer, *args: Any, **named: Any) -> Any:
        closure = _closure_in(args, named)
        if closure is not None and "closure" in named:
            named["closure"] = observed_again()(closure)
        elif closure is not None:
            args = (observed_again()(closure), *args[1:])
        with unobserved():
            return step(optimizer, *args, **named)

    return outside_graphs(unobserved_step, recursive=False)


def replace_plateau_metrics(metric_for: Callable[[Any, Any], Any], stack: ExitStack) -> None:
    """Give each `ReduceLROnPlateau` the result of `metric_for(optimizer, metric)`, until `stack` closes."""
    step = ReduceLROnPlateau.step

    @wraps(step)
    def replacing_step(scheduler: ReduceLROnPlateau, metrics: Any, *args: Any, **named: Any) -> None:
        step(scheduler, metric_for(scheduler.optimizer, metrics), *args, **named)

    replace(stack, ReduceLROnPlateau, "step", replacing_step)
