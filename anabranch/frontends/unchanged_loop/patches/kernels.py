"""Intercepts the kernels that a function mode does not see: autograd functions, and compiled or scripted ones."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from types import ClassMethodDescriptorType
from typing import Any

import torch
from torch.autograd.function import Function, _SingleLevelFunction

from anabranch.frontends.unchanged_loop.patches.eager import outside_graphs
from anabranch.workers.common.patching import replace

#: It gets a function with its positional and its named arguments, calls it, and returns the result.
RunKernel = Callable[[Any, Any, dict[str, Any]], Any]


def bind_functions_late() -> None:
    """Make `Function.apply` look its implementation up in each call, so that `watch_kernels` can replace that.

    Libraries bind the method when they are imported, as in `rms_norm = RmsNorm.apply`, so this must come first. In
    newer releases of torch, such a name would lead straight into C++.
    """

    def apply(kind: Any, /, *args: Any, **named: Any) -> Any:
        return super(Function, kind).apply(*args, **named)

    if isinstance(vars(Function)["apply"], ClassMethodDescriptorType):
        Function.apply = classmethod(outside_graphs(apply, recursive=False))


def watch_kernels(
    is_observing: Callable[[], bool], run_function: RunKernel, run_graph: RunKernel, stack: ExitStack
) -> None:
    """An autograd function runs Python code, whereas a graph uses nothing but its arguments."""
    from torch._dynamo.output_graph import OutputGraph

    compile_graph = OutputGraph.call_user_compiler
    call_script = torch.jit.ScriptFunction.__call__

    def apply(kind: Any, /, *args: Any, **named: Any) -> Any:
        usual = super(_SingleLevelFunction, kind).apply
        return run_function(usual, args, named) if is_observing() else usual(*args, **named)

    def reporting(graph: Callable[..., Any]) -> Callable[..., Any]:
        def run(*args: Any, **named: Any) -> Any:
            return run_graph(graph, args, named) if is_observing() else graph(*args, **named)

        return run

    def compile_reporting(*args: Any, **named: Any) -> Any:
        """The function mode makes the compiler derive a new graph, so an unobserved call keeps its own."""
        graph = compile_graph(*args, **named)
        return reporting(graph) if is_observing() else graph

    def call_reporting(script: Any, /, *args: Any, **named: Any) -> Any:
        return reporting(partial(call_script, script))(*args, **named)

    replace(stack, _SingleLevelFunction, "apply", classmethod(outside_graphs(apply, recursive=False)))
    replace(stack, OutputGraph, "call_user_compiler", compile_reporting)
    replace(stack, torch.jit.ScriptFunction, "__call__", outside_graphs(call_reporting))
