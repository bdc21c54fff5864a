"""Runs at the start of every Python process below `anabranch launch`. It seeds the generators, notes which of the
project's files are read, and waits for torch and the trainers.

It needs only the standard library, because the command may start other Pythons that never train.
"""

from __future__ import annotations

import builtins
import contextlib
import functools
import importlib.machinery
import importlib.util
import io
import itertools
import json
import os
import random
import sys
from typing import Any

VARIABLE = "ANABRANCH_LAUNCH"
GENERATORS = ("numpy.random", "torch")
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
        self._open = open

    def watch(self) -> None:
        """An audit hook would also see this, but it cannot be removed, and slows down calls such as `id`."""
        loader, get_code = importlib.machinery.SourceFileLoader, importlib.machinery.SourceFileLoader.get_code

        def noting(module: Any, name: str) -> Any:
            self.note(module.path, "run")
            return get_code(module, name)

        vars(sys)["anabranch_files"] = self
        loader.get_code = noting  # type: ignore[assignment, method-assign]
        builtins.open = io.open = _Open(self._open, self)
        self.note(getattr(sys, "argv", [""])[0], "run")

    def note(self, file: Any, mode: str) -> None:
        with contextlib.suppress(OSError, TypeError, ValueError):  # The program gets its own error.
            if not (name := os.fsdecode(file)).lower().endswith(SETTINGS):
                return
            if any(part in (path := os.path.abspath(name)) for part in LIBRARIES):
                return
            if mode == "run":
                self._keep(self.run, path, MOST_RUN)
            elif set(mode) & set("wax+"):
                self.written.update([path] * (len(self.written) < MOST_RUN))
            elif not path.endswith(".py") and path not in self.written:
                self._keep(self.read, path, MOST_FILES)

    def _keep(self, files: dict[str, bytes], path: str, most: int) -> None:
        if len(files) < most and os.path.isfile(path) and os.path.getsize(path) <= MOST_BYTES:
            with self._open(path, "rb") as file:
                files[path] = file.read()


class _Open:
    """Like `open` and unlike a function, it does not become a method in a class, and it is pickled by its name."""

    def __init__(self, original: Any, files: FilesSeen) -> None:
        functools.update_wrapper(self, original)
        self._original, self._files = original, files

    def __call__(self, file: Any, mode: str = "r", *args: Any, **named: Any) -> Any:
        self._files.note(file, mode)
        return self._original(file, mode, *args, **named)

    def __reduce__(self) -> str:
        return "open"


def _claim_seed(launch: dict[str, Any]) -> str:
    """Return what seeds this process, or "". Processes that are independent alone must stay so: other programs, other
    ranks, and further starts of the same program within this launch."""
    words = getattr(sys, "orig_argv", [])
    program = words[words.index("-m") + 1] if sys.argv[0] == "-m" and "-m" in words else os.path.basename(sys.argv[0])
    rank = os.environ.get("RANK", os.environ["LOCAL_RANK"]) if "LOCAL_RANK" in os.environ else "0"
    for start in itertools.count() if launch.get("draw") else ():
        try:
            os.close(os.open(claim := f"{launch['started']}.{program}.{rank}.{start}", os.O_CREAT | os.O_EXCL, 0o600))
        except FileExistsError:
            continue
        except OSError:  # A container may hide the launcher's folder.
            claim = ""
        vars(sys)["anabranch_claim"] = claim
        return f"{launch['draw']} {program} {rank} {start}"
    return ""


def _seed(module: Any) -> None:
    if _seeds:
        seed = 2**63 + random.Random(f"{_seeds[0]} {module.__name__}").getrandbits(62)
        if module.__name__ == "numpy.random":  # `data_order.py` can then see whether the script has called `seed`.
            module.set_state(module.RandomState(seed % 2**32).get_state())
        else:
            (module.manual_seed if module.__name__ == "torch" else module.seed)(seed)


_seeds: list[str] = []


class Finder:
    """Finds a module as the other finders do, and seeds it or attaches the callback once it has been executed."""

    def __init__(self, integration: str) -> None:
        """`integration` names the module whose `attach` gets each trainer's module."""
        self._integration = integration

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        if name not in (*TRAINERS, OPTIMIZERS, *GENERATORS):
            return None
        specs = (one.find_spec(name, path, target) for one in sys.meta_path if one is not self)
        if (spec := next((spec for spec in specs if spec is not None), None)) is not None:
            spec.loader = _Loader(spec.loader, self._integration)  # type: ignore[assignment]
        return spec


class _Loader:
    def __init__(self, loader: Any, integration: str) -> None:
        self._loader, self._integration = loader, integration

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any) -> None:
        self._loader.exec_module(module)
        if module.__name__ in GENERATORS:
            module.__loader__ = module.__spec__.loader = self._loader
            _seed(module)
            return
        is_installed = importlib.util.find_spec("anabranch") is not None
        if module.__name__ == OPTIMIZERS:
            if is_installed:
                importlib.import_module("anabranch.workers.launch.unjoined").watch(module)
            return
        if not is_installed:
            raise SystemExit(f"anabranch launch: {sys.executable} cannot import anabranch: install it there")
        if self._integration:
            importlib.import_module(self._integration).attach(module)


def _run_the_hidden_sitecustomize() -> None:
    here = os.path.dirname(os.path.realpath(__file__))
    others = [entry for entry in sys.path if os.path.realpath(entry) != here]
    if (spec := importlib.machinery.PathFinder.find_spec("sitecustomize", others)) is not None and spec.loader:
        sys.modules["sitecustomize"] = module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)


def _keep_torchrun_standalone() -> None:
    """Kubeflow sets these for a job on several nodes, for which `torchrun --standalone` would wait forever."""
    if "--standalone" in getattr(sys, "argv", ()):
        for name in ("PET_NNODES", "PET_NODE_RANK", "PET_MASTER_ADDR", "PET_MASTER_PORT"):
            os.environ.pop(name, None)


if __name__ == "sitecustomize":
    _keep_torchrun_standalone()
    _launch = json.loads(os.environ.get(VARIABLE) or "{}")
    _seeds += filter(None, [_claim_seed(_launch)])
    for loaded in filter(None, map(sys.modules.get, ("random", *GENERATORS))):
        _seed(loaded)
    sys.meta_path.insert(0, Finder(_launch.get("integration", "")))
    _run_the_hidden_sitecustomize()
    FilesSeen().watch()
