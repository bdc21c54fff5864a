"""Notices training that the run does not know of: another optimizer, or parameters that are not synchronized."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from anabranch.engines.job_worker.trained_parameters import TrainedParameters
from anabranch.engines.job_worker.worker import JobWorker
from anabranch.engines.refusal import refuse
from anabranch.frontends.share_loop.guards.script_line import script_line
from anabranch.frontends.share_loop.step import LoopStep


class OptimizerGuard:
    """Detects optimizers and parameters that train without being synchronized, until `stack` closes."""

    def __init__(
        self, model: torch.nn.Module, worker: JobWorker, step: Callable[[], LoopStep | None], stack: ExitStack
    ) -> None:
        """`step` returns the step whose body is running."""
        self._ours = worker.optimizer_step
        self._step = step
        self.parameters = TrainedParameters(model, self._ours, worker.synchronized_names())
        self._first_steps: weakref.WeakKeyDictionary[Any, LoopStep] = weakref.WeakKeyDictionary()
        self._made = 0
        stack.enter_context(register_optimizer_step_pre_hook(self._before_step))
        stack.enter_context(register_optimizer_step_post_hook(self._after_step))

    def _before_step(self, optimizer: Any, *_: Any) -> None:
        if not torch.compiler.is_compiling():
            self._made = len(self._ours.made)

    def _after_step(self, optimizer: Any, *_: Any) -> None:
        """Refuse an optimizer that `share` was not given, if it trains the model or outlasts one step."""
        if torch.compiler.is_compiling() or any(optimizer is ours for ours in self._ours.optimizers):
            return
        if self._ours.is_stepping or len(self._ours.made) > self._made:
            return  # One optimizer wraps the other.
        step = self._step()
        groups = optimizer.param_groups
        trains_model = any(parameter in self.parameters for group in groups for parameter in group["params"])
        # An optimizer that lives for one step or evaluation, as for an adversarial example, leaves nothing behind.
        lasts = step is not None and not step.is_marked and self._first_steps.setdefault(optimizer, step) is not step
        if trains_model or lasts:
            refuse(
                f"{script_line()} steps an optimizer ({type(optimizer).__name__}) that share was not given. Pass "
                "share the optimizer that the loop steps, or a list of all of them, and one module with all that "
                "they train, such as a torch.nn.ModuleList. For a new optimizer, call share again as another stage"
            )
