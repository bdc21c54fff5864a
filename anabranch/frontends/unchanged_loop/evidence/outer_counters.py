"""Finds a model that counts its calls outside its modules, as in a global variable, and computes with that count.

`module_checks.py` sees only the modules' own attributes. Most such counts only serve a log, so one that a real call
has changed is tried before the next call.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from anabranch.frontends.unchanged_loop.evidence.obstacles import Evidence, Obstacle
from anabranch.inspection.captured_values import CapturedValues, is_own_class
from anabranch.trials.counters import Numbers, changes, counter_in, numbers_in


class OuterCounters:
    """Watches the first real call of each trained module. Call `before_call` and `after_call` around every one."""

    def __init__(self, evidence: Evidence) -> None:
        self._evidence = evidence
        self._watched: set[int] = set()  # the ids of the modules
        self._suspects: set[int] = set()
        self._running: tuple[int, CapturedValues, Numbers] | None = None

    def before_call(self, module: torch.nn.Module, run: Callable[[], Any]) -> None:
        """`run` makes the module's call without being recorded."""
        if id(module) in self._suspects:
            self._suspects.remove(id(module))
            captured = CapturedValues({"the model": module}, module.parameters())
            if counter := counter_in(module, run, captured):
                self._evidence.refuse(Obstacle.CHANGING_MODULE, counter)
        elif id(module) not in self._watched:
            self._watched.add(id(module))
            code = _code_of(module)
            self._running = (id(module), code, numbers_in(code, with_tensors=False))

    def after_call(self) -> None:
        if self._running is not None:
            module, code, before = self._running
            self._running = None
            if changes(before, numbers_in(code, with_tensors=False)):
                self._suspects.add(module)


def _code_of(module: torch.nn.Module) -> CapturedValues:
    """Return what the script's classes and hooks within a module can reach, apart from the module itself."""
    modules = list(module.modules())
    classes = list(filter(is_own_class, dict.fromkeys(map(type, modules))))
    hooks = [hook for one in modules for hook in (*one._forward_pre_hooks.values(), *one._forward_hooks.values())]
    return CapturedValues({"the model's code": [*classes, *hooks]}, [*modules, *module.parameters()])
