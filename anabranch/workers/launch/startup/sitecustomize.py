"""Runs at the start of every Python process below `anabranch launch`, and waits for torch and the trainers.

It needs only the standard library, because the command may start other Pythons that never train.
"""

from __future__ import annotations

import contextlib
import importlib.machinery
import importlib.util
import os
import sys
from typing import Any

TRAINERS = ("transformers.trainer", "pytorch_lightning.trainer.trainer", "lightning.pytorch.trainer.trainer")
OPTIMIZERS = "torch.optim.optimizer"
SETTINGS = (".json", ".yaml", ".yml", ".toml", ".ini", ".cfg", ".conf", ".gin", ".env", ".txt", ".py")
LIBRARIES = ("site-packages", "dist-packages", ".cache", os.path.dirname(os.__file__))
MOST_FILES, MOST_RUN, MOST_BYTES = 64, 4096, 1 << 20


class FilesSeen:
    """The project's files as this process found them. The user may edit them while it loads or trains."""

    def __init__(self) -> None:
        self.run: dict[str, bytes] = {}  # modules
        self.read: dict[str, bytes] = {}  # settings
        self.written: set[str] = set()
        self._reading = ""

    def watch(self) -> None:
        def hook(event: str, details: tuple[Any, ...]) -> None:
            if event in {"open", "exec"}:
                with contextlib.suppress(OSError, ValueError):  # The program gets its own error.
                    self._note(event, *details)

        vars(sys)["anabranch_files"] = self
        sys.addaudithook(hook)

    def _note(self, event: str, what: Any, _: object = None, flags: int = 0) -> None:
        name = str(getattr(what, "co_filename", "") if event == "exec" else what)
        if name == self._reading or not name.lower().endswith(SETTINGS):
            return
        if any(part in (path := os.path.abspath(name)) for part in LIBRARIES):
            return
        if flags & (os.O_WRONLY | os.O_RDWR):
            self.written.update([path] * (len(self.written) < MOST_RUN))
        elif event == "exec":
            self._keep(self.run, path, MOST_RUN)
        elif not path.endswith(".py") and path not in self.written:
            self._keep(self.read, path, MOST_FILES)

    def _keep(self, files: dict[str, bytes], path: str, most: int) -> None:
        if len(files) < most and os.path.isfile(path) and os.path.getsize(path) <= MOST_BYTES:
            self._reading = path
            try:
                with open(path, "rb") as file:
                    files[path] = file.read()
            finally:
                self._reading = ""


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
        importlib.import_module("anabranch.workers.integrations.attach").attach(module)


def _run_the_hidden_sitecustomize() -> None:
    here = os.path.dirname(os.path.realpath(__file__))
    others = [entry for entry in sys.path if os.path.realpath(entry) != here]
    if (spec := importlib.machinery.PathFinder.find_spec("sitecustomize", others)) is not None and spec.loader:
        sys.modules["sitecustomize"] = module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, _Finder())
    _run_the_hidden_sitecustomize()
    FilesSeen().watch()
