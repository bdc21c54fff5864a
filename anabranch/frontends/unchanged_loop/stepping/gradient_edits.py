"""Notices a script whose own code changes its gradients by more than a constant factor.

It may clip them, or divide them by its step's tokens. Applied to a part of a step, either gives the examples other
weights than they have alone. So some gradients' norms are compared between the last backward pass and the step.
Unlike a tensor's version, they also show a write through `.data` or by a custom kernel. A parameter's
gradient hooks are judged likewise, because many of them only log.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch

from anabranch.engines.optimizer.gradient_noise import local_gradient
from anabranch.frontends.unchanged_loop.patches.operations import unobserved
from anabranch.frontends.unchanged_loop.patches.rescaling import watch_rescaling
from anabranch.frontends.unchanged_loop.tracking.registry import parameters_of

FIRST_STEPS = 16  # In so many steps, all gradients of an optimizer are measured and read at once.
SAMPLED_TENSORS = 8  # Later steps measure so many,
SAMPLED_SHARE = 0.25  # and only this share of them does.
READING_INTERVAL = 32  # steps between two readings, which wait for the device
TOLERANCE = 0.03  # bfloat16 rounds each norm by up to 0.4 %.


class GradientEdits:
    """Detects a script whose own code changes its gradients by more than a constant factor, as by clipping.

    Call `begin_step` for each divided step, `mark` after its backward passes, `before_step` and `end_step`.

    Attributes:
        reason: Why the script's steps must stay whole, or "".
        has_own_factor: Whether it has multiplied a gradient by anything but 1, or 1 divided by the step's batches.
    """

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer], stack: ExitStack) -> None:
        self.reason = ""
        self.has_own_factor = False
        self._optimizers = optimizers
        self._optimizer = optimizers[0]  # the one that is watched in this step
        self._random = random.Random(0)  # A fixed interval might never meet a script's periodic edits.
        self._steps = 0
        self._sampled: list[torch.Tensor] = []
        self._marked: list[torch.Tensor] = []  # those of them that have a gradient
        self._norms: list[torch.Tensor] = []  # before and after each stretch of the script's own code
        self._unread: list[tuple[list[tuple[int, int]], torch.Tensor]] = []  # keys of `_factors`, and norms
        self._factors: dict[tuple[int, int], float] = {}  # by the parameter or hook, and the step's batches
        self._watched_hooks = stack.enter_context(ExitStack())
        watch_rescaling(self._measure, self._measure, stack)

    def begin_step(self) -> None:
        """Choose the gradients to watch: all of one optimizer in the first steps, and later a few in some steps."""
        self._steps += 1
        if self.reason or (self._steps > FIRST_STEPS and self._random.random() > SAMPLED_SHARE):
            return
        self._optimizer = self._random.choice(self._optimizers)
        self._sampled = [parameter for parameter in parameters_of(self._optimizer) if parameter.requires_grad]
        if self._steps > FIRST_STEPS and len(self._sampled) > SAMPLED_TENSORS:
            self._sampled = self._random.sample(self._sampled, SAMPLED_TENSORS)
        for parameter in self._sampled:
            self._watch(parameter._backward_hooks or {}, self._run_hook)
            self._watch(parameter._post_accumulate_grad_hooks or {}, self._run_hook_on_sum)

    def _watch(self, hooks: dict[int, Any], run: Callable[..., Any]) -> None:
        for number, hook in hooks.items():
            hooks[number] = partial(run, number, hook)
            self._watched_hooks.callback(_restore_hook, hooks, number, hook)

    def _run_hook_on_sum(self, number: int, hook: Callable[[torch.Tensor], None], parameter: torch.Tensor) -> None:
        """Such a hook gets the gradient of the step's batches so far, so any factor but 1 is the script's own."""
        gradient = local_gradient(parameter)
        before = None if gradient is None else gradient.norm()
        hook(parameter)
        gradient = local_gradient(parameter)
        if before is not None and gradient is not None:
            self._unread.append(([(number, 1)], torch.stack([before, gradient.norm()])[:, None]))

    def _run_hook(self, number: int, hook: Callable[[Any], Any], gradient: Any) -> Any:
        if type(gradient) is not torch.Tensor or gradient.is_sparse:
            return hook(gradient)
        before = gradient.detach().norm()
        result = hook(gradient)
        after = (gradient if result is None else result).detach().norm()
        self._unread.append(([(number, 0)], torch.stack([before, after])[:, None]))
        return result

    def mark(self) -> None:
        """Take the present gradients as unchanged."""
        self._marked = [parameter for parameter in self._sampled if local_gradient(parameter) is not None]
        self._norms = []
        self._measure()

    def _measure(self) -> None:
        if not self._marked:
            return
        with unobserved(), torch.set_grad_enabled(False):
            gradients = [gradient for gradient in map(local_gradient, self._marked) if gradient is not None]
            if len(gradients) < len(self._marked):  # The script has dropped some.
                self._marked = []
                return
            norms = torch._foreach_norm(gradients)
            self._norms.append(torch.stack([norm.to(norms[0].device) for norm in norms]))

    def before_step(self, optimizer: torch.optim.Optimizer, batches: int) -> None:
        """Measure the gradients that the optimizer gets. The script may have divided them by its `batches`."""
        if optimizer is not self._optimizer:
            return
        self._measure()
        if self._marked:
            keys = [(id(parameter), batches) for parameter in self._marked]
            self._unread.append((keys, torch.stack(self._norms)))
        self._marked = []

    def end_step(self) -> None:
        """Read the measurements if that is due, and set `reason` if a gradient's factor has varied."""
        self._watched_hooks.close()
        self._sampled = []
        self._marked = []
        if self._steps > FIRST_STEPS and self._steps % READING_INTERVAL:
            return
        for keys, measured in self._unread:
            norms = measured.cpu().double()  # [measurements, parameters]
            for key, factor in zip(keys, (norms[1::2] / norms[:-1:2]).prod(0).tolist(), strict=True):
                if 0 < factor < math.inf:
                    self._judge(key, factor)
        self._unread.clear()

    def _judge(self, key: tuple[int, int], factor: float) -> None:
        if abs(factor / self._factors.setdefault(key, factor) - 1) > TOLERANCE:
            self.reason = "the script changes its gradients itself, as by clipping or a count of tokens"
        _, batches = key
        if batches and min(abs(factor - 1), abs(factor * batches - 1)) > TOLERANCE:  # A hook sees only one batch.
            self.has_own_factor = True


def _restore_hook(hooks: dict[int, Any], number: int, hook: Callable[[Any], Any]) -> None:
    if number in hooks:  # The script may have removed it.
        hooks[number] = hook
