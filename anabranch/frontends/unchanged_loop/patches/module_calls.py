"""Intercepts the calls of the outermost modules, such as the model and its frozen encoders. Inner ones get no hook.

Torch calls a module's `_compiled_call_impl` instead of its usual code if that is set, and neither copies nor pickles
it. To find the modules that need one, `Module.__call__` is replaced during a few batches.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch.nn.parameter import is_lazy

from anabranch.frontends.unchanged_loop.patches.backward import script_thread
from anabranch.frontends.unchanged_loop.patches.eager import is_in_backward, outside_graphs
from anabranch.frontends.unchanged_loop.patches.operations import unobserved

_SLOT = "_compiled_call_impl"
#: The forward hooks of these packages produce nothing that the script reads.
_HARMLESS_HOOKS = ("torch.", "transformers.", "peft.", "diffusers.", "accelerate.", "wandb.")

#: It gets the module's interceptor, the module, the function that makes the call, and the call's arguments.
OnCall = Callable[["Interceptor", torch.nn.Module, partial[Any], Any], Any]


class Interceptor:
    """Intercepts the calls of one torch module, by taking the place of its `_compiled_call_impl`.

    Attributes:
        size: The number of the module's parameters, which stands for the cost of a call.
        has_running_statistics: Whether a part of it, such as a batch norm, learns from each call.
        has_side_effects: Whether the script needs more from a call than its output, so that it must always run.
        hooks: The number of the script's forward hooks within the module, as of the last search.
        checked_hooks: Their number when a call was last watched for what they collect.
        is_inner: Whether another intercepted module calls this one too.
        failure: Why its last call could not be recorded.
    """

    def __init__(self, module: torch.nn.Module, dispatch: Callable[..., Any]) -> None:
        self.module = weakref.ref(module)  # The script may delete a module to free its memory.
        self.compiled = vars(module).get(_SLOT)
        self.size = sum(parameter.numel() for parameter in module.parameters() if not is_lazy(parameter))
        self.has_running_statistics = any(vars(inner).get("track_running_stats") for inner in module.modules())
        self.has_side_effects = False
        self.hooks = 0
        self.checked_hooks = 0
        self.is_inner = False
        self.failure = ""
        self._dispatch = dispatch

    def __call__(self, *args: Any, **named: Any) -> Any:
        module = self.module()
        assert module is not None
        call = self.compiled or module._call_impl
        if torch.compiler.is_compiling():
            return call(*args, **named)
        return self._dispatch(self, module, call, args, named)

    def __reduce__(self) -> tuple[Any, ...]:
        """The wrapper that `torch.compile` returns does copy this attribute, and its copy must get None."""
        return type(None), ()


class ModuleCalls:
    """Passes this thread's calls of the outermost torch modules to `on_call`, once `search` has found them.

    A call within a backward pass, as by an activation checkpoint, goes to `on_recomputation`.

    Attributes:
        is_inside: Whether such a call is running.
    """

    def __init__(self, on_call: OnCall, on_recomputation: OnCall, stack: ExitStack) -> None:
        self.is_inside = False
        self._on_call = on_call
        self._on_recomputation = on_recomputation
        self._thread = script_thread().ident
        self._interceptors: list[Interceptor] = []
        self._usual_call: Any = None  # `Module.__call__`, during a search
        self._dispatch_eagerly = outside_graphs(self._dispatch, recursive=False)
        stack.callback(self._remove)

    def search(self) -> None:
        """Find the outermost modules that are called from now on, until `end_search`."""
        if self._usual_call is not None:
            return
        usual_call = torch.nn.Module.__call__

        def searching_call(module: torch.nn.Module, *args: Any, **named: Any) -> Any:
            if torch.compiler.is_compiling() or not self._is_outermost():
                return usual_call(module, *args, **named)
            with unobserved():
                self._intercept(module)
            was_searching = self.end_search()  # Inner modules and the compiler must see the usual method.
            try:
                return usual_call(module, *args, **named)
            finally:
                if was_searching:
                    self.search()

        self._usual_call = usual_call
        torch.nn.Module.__call__ = searching_call  # type: ignore[method-assign]

    def end_search(self) -> bool:
        """Return whether a search was running."""
        usual_call = self._usual_call
        self._usual_call = None
        if usual_call is not None:
            torch.nn.Module.__call__ = usual_call  # type: ignore[method-assign]
        return usual_call is not None

    def _is_outermost(self) -> bool:
        return not self.is_inside and threading.get_ident() == self._thread and not is_in_backward()

    def _intercept(self, module: torch.nn.Module) -> None:
        if not isinstance(vars(module).get(_SLOT), Interceptor):
            interceptor = Interceptor(module, self._dispatch_eagerly)
            vars(module)[_SLOT] = interceptor
            self._interceptors = [*(one for one in self._interceptors if one.module() is not None), interceptor]
        vars(module)[_SLOT].hooks = len(_hooks_of_the_script(module))

    def _dispatch(
        self, token: Interceptor, module: torch.nn.Module, call: Callable[..., Any], args: Any, named: Any
    ) -> Any:
        """Hand an outermost call, or a recomputation in a backward pass, to its handler. Any other runs unchanged."""
        if is_in_backward():
            return self._on_recomputation(token, module, partial(call, *args, **named), (args, named))
        token.is_inner |= self.is_inside
        if not self._is_outermost() or torch._C._are_functorch_transforms_active():
            return call(*args, **named)
        self.is_inside = True
        try:
            with unobserved():
                return self._on_call(token, module, partial(call, *args, **named), (args, named))
        finally:
            self.is_inside = False

    def call_unseen(self, call: Callable[[], Any]) -> Any:
        """Make a call that `on_call` has got earlier. Neither its inner modules nor its operations are reported."""
        was_inside = self.is_inside
        self.is_inside = True
        try:
            with unobserved():
                return call()
        finally:
            self.is_inside = was_inside

    def _remove(self) -> None:
        self.end_search()
        for interceptor in self._interceptors:
            module = interceptor.module()
            if module is not None and vars(module).get(_SLOT) is interceptor:
                vars(module)[_SLOT] = interceptor.compiled


def is_compiled(module: torch.nn.Module) -> bool:
    """Whether the module or a part of it is."""
    for inner in module.modules():
        call = vars(inner).get(_SLOT)
        compiled = call.compiled if isinstance(call, Interceptor) else call
        if compiled is not None or hasattr(inner.forward, "_torchdynamo_orig_callable"):
            return True
    return False


def wrap_hooks(module: torch.nn.Module, run: Callable[..., Any], stack: ExitStack) -> None:
    """Until `stack` closes, `run` gets each of the script's forward hooks, followed by its arguments."""

    def restore(hooks: dict[int, Any], key: int, hook: Any) -> None:
        if key in hooks:  # A hook may remove itself.
            hooks[key] = hook

    for hooks, key in _hooks_of_the_script(module):
        stack.callback(restore, hooks, key, hooks[key])
        hooks[key] = partial(run, hooks[key])


def _hooks_of_the_script(module: torch.nn.Module) -> list[tuple[dict[int, Any], int]]:
    return [
        (inner._forward_hooks, key)
        for inner in module.modules()
        for key, hook in inner._forward_hooks.items()
        if not _is_harmless(hook)
    ]


def has_hooks_of_the_script(module: torch.nn.Module) -> bool:
    """Whether the script watches any part's inputs, outputs or gradients, or the gradients of any parameter."""
    for inner in module.modules():
        if not all(map(_is_harmless, [*inner._forward_pre_hooks.values(), *inner._forward_hooks.values()])):
            return True
        if inner._backward_pre_hooks or inner._backward_hooks:
            return True
    return any(one._backward_hooks or one._post_accumulate_grad_hooks for one in module.parameters())


def _is_harmless(hook: Any) -> bool:
    return (getattr(getattr(hook, "func", hook), "__module__", None) or "").startswith(_HARMLESS_HOOKS)
