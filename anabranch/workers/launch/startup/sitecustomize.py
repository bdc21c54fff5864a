"""Runs at the start of every Python process below `anabranch launch`, and waits for torch and the trainers.

It needs only the standard library, because the command may start other Pythons that never train.
"""

from __future__ import annotations

import importlib.machinery
import importlib.util
import os
import sys
from typing import Any

TRAINERS = ("transformers.trainer", "pytorch_lightning.trainer.trainer", "lightning.pytorch.trainer.trainer")
OPTIMIZERS = "torch.optim.optimizer"


class _Finder:
    """Finds a trainer's module as the other finders do, and attaches the callback once it has been executed."""

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        if name not in (*TRAINERS, OPTIMIZERS):
            return None
        specs = (one.find_spec(name, path, target) for one in sys.meta_path if one is not self)
        if (spec := next((spec for spec in specs if spec is not None), None)) is not None:
            spec.loader = _Loader(spec.loader)  # type: ignore[assignment]
        return spec


class _Loader:
    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any) -> None:
        self._loader.exec_module(module)
        is_installed = importlib.util.find_spec("anabranch") is not None
        if module.__name__ == OPTIMIZERS:
            if is_installed:
                importlib.import_module("anabranch.workers.launch.unjoined").watch(module)
            return
        if not is_installed:
            raise SystemExit(f"anabranch launch: {sys.executable} cannot import anabranch: install it there")
        from anabranch.workers.launch.attach import attach

        attach(module)


def _run_the_hidden_sitecustomize() -> None:
    here = os.path.dirname(os.path.realpath(__file__))
    others = [entry for entry in sys.path if os.path.realpath(entry) != here]
    if (spec := importlib.machinery.PathFinder.find_spec("sitecustomize", others)) is not None and spec.loader:
        sys.modules["sitecustomize"] = module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, _Finder())
    _run_the_hidden_sitecustomize()
