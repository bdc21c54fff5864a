"""Sees the script's backward passes, which it may scale. Torch has no global hook for them."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial, wraps
from typing import Any, NamedTuple, Protocol

import torch

from anabranch.frontends.unchanged_loop.patches.eager import is_in_backward, outside_graphs
from anabranch.frontends.unchanged_loop.patches.operations import unobserved
from anabranch.workers.common.patching import replace


class BackwardPass(NamedTuple):
    """A backward pass that the script asks for.

    Attributes:
        roots: The tensors from which it starts.
        loss: The detached loss, before a `GradScaler` scaled it. It is None unless the pass starts from a scalar.
        keeps_graph: Whether a further pass may use the same graph.
        gradients: Those that the script has given for the roots.
    """

    roots: list[torch.Tensor]
    loss: torch.Tensor | None
    keeps_graph: bool
    gradients: Any = None


class PassObserver(Protocol):
    """Is told of the beginning and the end of each backward pass."""

    def before_backward(self, backward: BackwardPass) -> float:
        """Return the factor on the loss."""

    def after_backward(self, backward: BackwardPass) -> None: ...


class BackwardObserver(PassObserver, Protocol):
    """A `PassObserver` that also handles the script's calls of `torch.autograd.grad`."""

    def gradients(self, compute: Callable[[], Any], outputs: list[torch.Tensor], inputs: list[torch.Tensor]) -> Any:
        """Return the result of `torch.autograd.grad`, which `compute` calls."""


_callers: list[threading.Thread] = []  # of the passes that are running


def script_thread() -> threading.Thread:
    """Return the thread for which this code runs. On a GPU, gradient hooks run in a thread of autograd."""
    callers = _callers[-1:]
    if callers and is_in_backward():
        return callers[0]
    return threading.current_thread()


def watch_backward(observer: BackwardObserver, stack: ExitStack) -> None:
    """Report backward passes and calls of `torch.autograd.grad` until `stack` closes."""
    watch_passes(observer, stack)
    _watch_gradients(observer, stack)


def watch_passes(observer: PassObserver, stack: ExitStack) -> None:
    """Report backward passes until `stack` closes, except those that autograd runs within another."""
    run_backward = torch.autograd.backward
    scale = torch.amp.GradScaler.scale
    unscaled: list[torch.Tensor] = []

    @outside_graphs
    def begin(tensors: Any, gradients: Any, keeps_graph: bool) -> tuple[BackwardPass, Any]:
        """Return the pass, and the tensors from which it really starts."""
        roots = [root for root in _listed(tensors) if isinstance(root, torch.Tensor)]
        loss = unscaled.pop() if unscaled else next(iter(roots), None)
        is_loss = loss is not None and loss.numel() == 1
        backward = BackwardPass(
            roots, loss.detach() if loss is not None and is_loss else None, keeps_graph, gradients
        )
        factor = observer.before_backward(backward)
        if factor == 1:
            return backward, tensors
        with torch.enable_grad():
            return backward, [root * factor for root in roots]

    end = outside_graphs(observer.after_backward)

    @wraps(run_backward)
    def noting_backward(
        tensors: Any,
        grad_tensors: Any = None,
        retain_graph: bool | None = None,
        create_graph: bool = False,
        *args: Any,
        **named: Any,
    ) -> None:
        if is_in_backward():
            run_backward(tensors, grad_tensors, retain_graph, create_graph, *args, **named)
            return
        with unobserved():
            backward, tensors = begin(tensors, grad_tensors, bool(retain_graph or create_graph))
            _callers.append(threading.current_thread())
            try:
                run_backward(tensors, grad_tensors, retain_graph, create_graph, *args, **named)
            finally:
                _callers.remove(threading.current_thread())
            end(backward)

    @wraps(scale)
    def noting_scale(scaler: Any, outputs: Any) -> Any:
        if isinstance(outputs, torch.Tensor) and not torch.compiler.is_compiling():
            unscaled[:] = [outputs.detach()]
        return scale(scaler, outputs)

    replace(stack, torch.autograd, "backward", outside_graphs(noting_backward, recursive=False))
    replace(stack, torch.amp.GradScaler, "scale", noting_scale)


def _watch_gradients(observer: BackwardObserver, stack: ExitStack) -> None:
    grad = torch.autograd.grad

    @wraps(grad)
    def noting_grad(outputs: Any, inputs: Any, *args: Any, **named: Any) -> Any:
        if torch.compiler.is_compiling() or is_in_backward() or isinstance(inputs, dict):
            return grad(outputs, inputs, *args, **named)
        outputs = _listed(outputs)
        inputs = _listed(inputs)
        compute = partial(grad, tuple(outputs), tuple(inputs), *args, **named)
        are_plain = all(type(tensor) in (torch.Tensor, torch.nn.Parameter) for tensor in (*outputs, *inputs))
        if not are_plain or named.get("is_grads_batched"):  # The compiler derives its backward graphs like this.
            return compute()
        with unobserved():
            return observer.gradients(compute, outputs, inputs)

    replace(stack, torch.autograd, "grad", noting_grad)


def _listed(tensors: Any) -> list[Any]:
    if isinstance(tensors, torch.Tensor | torch.autograd.graph.GradientEdge):
        return [tensors]
    return list(tensors)
