"""Sees the construction of every module and optimizer."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import wraps
from typing import Any

import torch
from torch.nn.modules import module as module_hooks

from anabranch.workers.common.patching import replace


def watch_modules(on_module: Callable[..., None], stack: ExitStack) -> None:
    """Report each module that gets a parameter or a child, until `stack` closes."""
    stack.enter_context(module_hooks.register_module_module_registration_hook(on_module))
    stack.enter_context(module_hooks.register_module_parameter_registration_hook(on_module))
    _report_after(torch.nn.Module, "__setstate__", on_module, stack)  # Copies register nothing.


def watch_instances(kind: type, on_instance: Callable[[Any], None], stack: ExitStack) -> None:
    _report_after(kind, "__init__", on_instance, stack)


def _report_after(kind: type, name: str, report: Callable[[Any], None], stack: ExitStack) -> None:
    method = getattr(kind, name)

    @wraps(method)
    def reporting(instance: Any, /, *args: Any, **named: Any) -> None:
        method(instance, *args, **named)
        report(instance)

    replace(stack, kind, name, reporting)
