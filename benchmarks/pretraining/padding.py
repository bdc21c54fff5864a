"""Stands in for a GPU under an unchanged script: each training batch sleeps in its `cross_entropy`.

The benchmark copies this file into the scripts' environment, whose Python imports it at its start. Each batch also
adds a line to the file `batches` beside it, with its end, its machine and its process.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

BATCH_S = 0.2
BATCHES = "batches"


def _pad(functional: ModuleType) -> None:
    original = functional.cross_entropy
    log = os.open(os.path.join(os.path.dirname(__file__), BATCHES), os.O_WRONLY | os.O_APPEND | os.O_CREAT)

    def cross_entropy(logits: Any, *arguments: Any, **options: Any) -> Any:
        # While a worker traces the script, torch calls this function a second time from within the original.
        if logits.requires_grad and not functional.has_torch_function_unary(logits):
            time.sleep(BATCH_S)
            os.write(log, f"{time.time()} {os.uname().nodename} {os.getpid()}\n".encode())
        return original(logits, *arguments, **options)

    functional.cross_entropy = cross_entropy


class PaddingFinder:
    """Pads torch once the script imports it. An earlier import would precede the hook of `anabranch launch`."""

    def find_spec(self, name: str, path: Sequence[str] | None, _: object = None) -> ModuleSpec | None:
        if name != "torch.nn.functional":
            return None
        spec = PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def execute_and_pad(module: ModuleType) -> None:
            execute(module)
            _pad(module)

        spec.loader.exec_module = execute_and_pad
        return spec


def install() -> None:
    sys.meta_path.insert(0, PaddingFinder())
