"""Keeps our code out of compiled graphs, and tells when autograd is running it."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from inspect import ismethod
from typing import Any

import torch
from torch._compile import _disable_dynamo


def outside_graphs(function: Callable[..., Any], *, recursive: bool = True) -> Callable[..., Any]:
    """Like `torch.compiler.disable`, which would import the compiler into every process that imports torch."""

    @wraps(function)
    def plain_function(*args: Any, **named: Any) -> Any:  # Torch sets an attribute on it, which a method refuses.
        return function(*args, **named)

    target = plain_function if ismethod(function) else function
    vars(target).pop("__dynamo_disable", None)  # `wraps` copies this cache from another function.
    return _disable_dynamo(target, recursive)


def is_in_backward() -> bool:
    """Whether autograd runs this code, as for an activation checkpoint."""
    return bool(torch._C._current_graph_task_id() != -1)
