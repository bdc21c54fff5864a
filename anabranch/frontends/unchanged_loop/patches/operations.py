"""Reports the torch operations that the script itself makes: outside its modules, loaders and optimizers.

This uses a function mode, which slows every operation. It is therefore on torch's stack of modes only while someone
observes, and never within `unobserved`, so that a compiled model runs as it does alone.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import ContextDecorator
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from anabranch.frontends.unchanged_loop.patches.eager import is_in_backward, outside_graphs

#: It gets the function, its positional and its named arguments, and its result.
OnOperation = Callable[[Any, Sequence[Any], dict[str, Any], Any], None]


class _ThreadState(threading.local):
    observer: OnOperation | None = None
    depth = 0  # of `unobserved`
    is_on_stack = False
    is_in_operation = False  # Torch has taken the mode off its stack, and will put it back.


_thread = _ThreadState()


@outside_graphs
def _run_and_report(function: Any, args: Sequence[Any], named: dict[str, Any]) -> Any:
    _thread.is_in_operation = True
    try:
        result = function(*args, **named)
        if _thread.observer is not None:
            _thread.observer(function, args, named, result)
        return result
    finally:
        _thread.is_in_operation = False


class _ReportingMode(TorchFunctionMode):
    def __torch_function__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        if torch.compiler.is_compiling():
            return func(*args, **kwargs or {})
        return _run_and_report(func, args, kwargs or {})


_MODE = _ReportingMode()


def observe_operations(observer: OnOperation | None) -> None:
    """Report this thread's operations to the observer from now on, or to nobody."""
    _thread.observer = observer
    _update_stack()


class _Depth(ContextDecorator):
    """The compiler may be watching the caller's frames, but must not compile the change of modes."""

    def __init__(self, change: int) -> None:
        self._change = change

    def __enter__(self) -> None:
        self._add(self._change)

    def __exit__(self, *_: object) -> None:
        self._add(-self._change)

    def _add(self, change: int) -> None:
        if "torch._dynamo" in sys.modules:
            _add_depth_eagerly(change)
        else:  # A process that only loads data must not import the compiler.
            _add_depth(change)


def unobserved() -> _Depth:
    return _Depth(1)


def observed_again() -> _Depth:
    """Undo the innermost `unobserved`, as for the script's closure within an optimizer's step."""
    return _Depth(-1)


def _add_depth(change: int) -> None:
    _thread.depth += change
    _update_stack()


_add_depth_eagerly = outside_graphs(_add_depth)


def _update_stack() -> None:
    """The mode goes below the script's own, which end in any order with it. A default device must stay lowest."""
    is_wanted = _thread.observer is not None and _thread.depth <= 0
    if is_wanted == _thread.is_on_stack or _thread.is_in_operation or is_in_backward():
        return
    popped = [torch._C._pop_torch_function_stack() for _ in range(torch._C._len_torch_function_stack())]
    modes = [mode for mode in reversed(popped) if mode is not _MODE]
    if is_wanted:
        has_default_device = bool(modes) and modes[0] is getattr(torch._GLOBAL_DEVICE_CONTEXT, "device_context", None)
        modes.insert(int(has_default_device), _MODE)
    for mode in modes:
        torch._C._push_on_torch_function_stack(mode)
    _thread.is_on_stack = is_wanted
