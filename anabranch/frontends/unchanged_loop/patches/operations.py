"""Reports the torch operations that the script itself makes: outside its modules, loaders and optimizers.

This uses a function mode, which slows every operation. It is therefore on torch's stack of modes only while someone
observes, and never within `unobserved`, so that a compiled model runs as it does alone.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ContextDecorator, ExitStack, contextmanager
from typing import Any, NamedTuple

import torch
from torch.overrides import TorchFunctionMode

from anabranch.frontends.unchanged_loop.patches.eager import is_in_backward, outside_graphs
from anabranch.frontends.unchanged_loop.patches.kernels import watch_kernels
from anabranch.frontends.unchanged_loop.structures import version_of
from anabranch.workers.model.dataflow import tensors_among

#: It gets the function, its positional and its named arguments, and its result.
OnOperation = Callable[[Any, Sequence[Any], dict[str, Any], Any], None]


class OpaqueKernel(NamedTuple):
    """Stands for a custom kernel in a trace of operations. All of its results may depend on all of its inputs."""

    written: list[torch.Tensor]


class _ThreadTracingState(threading.local):
    """Says who observes the current thread's operations, and whether the script's own code is running."""

    observer: OnOperation | None = None
    depth = 0  # of `unobserved`
    is_on_stack = False
    is_in_operation = False  # Torch has taken the mode off its stack, and will put it back.
    functions = 0  # the autograd functions that are running


_thread = _ThreadTracingState()
_observing_threads: set[int] = set()
_kernel_patches = ExitStack()  # These last while any thread has an observer.


@outside_graphs
def _run_and_report(function: Any, args: Sequence[Any], named: dict[str, Any]) -> Any:
    if _thread.is_in_operation:  # It is a part of a graph.
        return function(*args, **named)
    _thread.is_in_operation = True
    try:
        result = function(*args, **named)
    finally:
        _thread.is_in_operation = False
    _report(function, args, named, result)
    return result


def _report(function: Any, args: Sequence[Any], named: dict[str, Any], result: Any) -> None:
    _thread.is_in_operation = True
    try:
        if _thread.observer is not None:
            _thread.observer(function, args, named, result)
    finally:
        _thread.is_in_operation = False


_report_eagerly = outside_graphs(_report)


def _run_function(function: Any, args: Sequence[Any], named: dict[str, Any]) -> Any:
    """Its own operations are reported too, since they may use other tensors than its arguments."""
    _thread.functions += 1
    try:
        result = function(*args, **named)
    finally:
        _thread.functions -= 1
    _report_eagerly(OpaqueKernel([]), args, named, result)
    return result


def _run_graph(graph: Any, args: Sequence[Any], named: dict[str, Any]) -> Any:
    _thread.is_in_operation = True
    try:
        versions = [(tensor, version_of(tensor)) for tensor in tensors_among(args)]
        result = graph(*args, **named)
        written = [tensor for tensor, version in versions if version_of(tensor) != version]
    finally:
        _thread.is_in_operation = False
    _report(OpaqueKernel(written), args, named, result)
    return result


@outside_graphs
def _is_observing() -> bool:
    return _thread.is_on_stack and not _thread.is_in_operation


def is_in_script() -> bool:
    """Whether the script's own code is running, and not that of a module, a loader, an optimizer or Anabranch."""
    return not _thread.depth and not _thread.is_in_operation


def is_in_kernel() -> bool:
    """Whether the reported operation is a part of an autograd function, which will be reported afterwards."""
    return _thread.functions > 0


class _OperationReportingMode(TorchFunctionMode):
    """Runs each torch function, and reports it to the thread's observer."""

    def __torch_function__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        if torch.compiler.is_compiling() or _is_question(func):
            return func(*args, **kwargs or {})
        return _run_and_report(func, args, kwargs or {})


def _is_question(function: Any) -> bool:
    """Most calls only read an attribute. A view counts, since that of a wrapper subclass has other memory."""
    is_getter = getattr(function, "__name__", "") == "__get__"
    return is_getter and getattr(function.__self__, "__name__", "") not in ("data", "T", "mT")


_MODE = _OperationReportingMode()


def observe_operations(observer: OnOperation | None) -> None:
    """Report this thread's operations to the observer from now on, or to nobody."""
    _thread.observer = observer
    if observer is None:
        _observing_threads.discard(threading.get_ident())
        if not _observing_threads:
            _kernel_patches.close()
    else:
        if not _observing_threads:
            watch_kernels(_is_observing, outside_graphs(_run_function, recursive=False), _run_graph, _kernel_patches)
        _observing_threads.add(threading.get_ident())
    _update_stack()


@contextmanager
def observed_by(observer: OnOperation) -> Iterator[None]:
    """Report to this observer too, even within `unobserved`."""
    outer = _thread.observer
    depth = _thread.depth

    def report(*operation: Any) -> None:
        observer(*operation)
        if outer is not None and depth <= 0:
            outer(*operation)

    _thread.depth = 0
    try:
        observe_operations(report)
        yield
    finally:
        _thread.depth = depth
        observe_operations(outer if _thread.observer is report else _thread.observer)


class _Depth(ContextDecorator):
    """A context that suspends or resumes the tracing of torch operations.

    The compiler may be watching the caller's frames, but must not compile the change of modes.
    """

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
