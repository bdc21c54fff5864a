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
import json
import os
import random
import sys
from collections.abc import Callable
from typing import Any

OLDEST_PYTHON = (3, 14)  # as in `anabranch._version`, which an older Python may be unable to import
VARIABLE = "ANABRANCH_LAUNCH"
IN_TRAINING = "ANABRANCH_IN_TRAINING"  # is set for the processes that a training starts
BRIEF_RUN = "ANABRANCH_BRIEF_RUN"  # as in `brief/brief_run.py`, which only `launch --estimate` should import
TORCH_USERS = ".torch"  # ends the name of the file that lists the processes which import torch
GENERATORS = ("numpy.random", "torch")
TRAINERS = ("transformers.trainer", "pytorch_lightning.trainer.trainer", "lightning.pytorch.trainer.trainer")
OPTIMIZERS = "torch.optim.optimizer"
TRACKERS = {  # in `trackers/`
    "wandb": "wandb_runs",
    "mlflow.tracking._tracking_service.client": "mlflow_runs",
    "huggingface_hub.hf_api": "hub_pushes",
}
SETTINGS = (".json", ".yaml", ".yml", ".toml", ".ini", ".cfg", ".conf", ".gin", ".env", ".txt", ".py")
LIBRARIES = ("site-packages", "dist-packages", ".cache", os.path.dirname(os.__file__))
SYSTEM = ("/proc/", "/sys/", "/dev/", "/etc/")
MAX_SETTINGS_FILES = 64
MAX_DATA_FILES = 256
MAX_MODULES = 4096
MAX_WRITTEN_FILES = 4096
MAX_FILE_BYTES = 1 << 20


class FilesSeen:
    """A record of the project's files as this process first read them, since the user may edit them later."""

    def __init__(self) -> None:
        self.run: dict[str, bytes] = {}  # modules
        self.read: dict[str, bytes] = {}  # settings
        self.written: set[str] = set()
        self.data: set[str] = set()  # the first files that it has read, which may hold its data
        self.check: Callable[[Any, str], None] | None = None  # gets each file that is opened, and its mode
        self._open = open

    def watch(self) -> None:
        """Note each file that is imported or opened from now on.

        An audit hook would also see this, but it cannot be removed, and slows down calls such as `id`.
        """
        loader = importlib.machinery.SourceFileLoader
        get_code = importlib.machinery.SourceFileLoader.get_code

        def noting_get_code(module: Any, name: str) -> Any:
            self.note(module.path, "run")
            return get_code(module, name)

        vars(sys)["anabranch_files"] = self
        loader.get_code = noting_get_code  # type: ignore[assignment, method-assign]
        noting_open = _Open(builtins.open, self)
        builtins.open = noting_open
        io.open = noting_open
        self.note(getattr(sys, "argv", [""])[0], "run")

    def note(self, file: Any, mode: str) -> None:
        """Keep a copy of a small file of code or settings. `mode` is that of `open`, or "run" for a module."""
        with contextlib.suppress(OSError, TypeError, ValueError):  # The program gets its own error.
            name = os.fsdecode(file)
            if len(self.data) < MAX_DATA_FILES and mode in ("r", "rb", "rt", "r+b"):
                self._note_data(os.path.abspath(name))
            if not name.lower().endswith(SETTINGS):
                return
            path = os.path.abspath(name)
            if any(part in path for part in LIBRARIES):
                return
            if mode == "run":
                self._keep(self.run, path, MAX_MODULES)
            elif set(mode) & set("wax+"):
                if len(self.written) < MAX_WRITTEN_FILES:
                    self.written.add(path)
            elif not path.endswith(".py") and path not in self.written:
                self._keep(self.read, path, MAX_SETTINGS_FILES)

    def _note_data(self, path: str) -> None:
        if not path.startswith(SYSTEM) and not any(part in path for part in LIBRARIES if part != ".cache"):
            self.data.add(path)

    def _keep(self, files: dict[str, bytes], path: str, limit: int) -> None:
        if len(files) < limit and os.path.isfile(path) and os.path.getsize(path) <= MAX_FILE_BYTES:
            with self._open(path, "rb") as file:
                files[path] = file.read()


class _Open:
    """A replacement for the built-in `open` that records which of the project's files are read.

    Like `open` and unlike a function, it does not become a method in a class, and it is pickled by its name.
    """

    def __init__(self, original: Any, files: FilesSeen) -> None:
        functools.update_wrapper(self, original)
        self.__module__ = "io"  # The original names `_io`, where pickle would find that instead of this.
        self._original = original
        self._files = files

    def __call__(self, file: Any, mode: str = "r", *args: Any, **named: Any) -> Any:
        if self._files.check is not None:
            self._files.check(file, mode)
        self._files.note(file, mode)
        return self._original(file, mode, *args, **named)

    def __reduce__(self) -> str:
        return "open"


def _program() -> str:
    """Return the name of the script or module that this process runs."""
    words: list[str] = getattr(sys, "orig_argv", [])
    if sys.argv[0] == "-m" and "-m" in words:
        return words[words.index("-m") + 1]
    name = os.path.basename(sys.argv[0])
    for suffix in (".exe", "-script.py"):  # A command such as `yolo` must get the same seed on Windows.
        if name.lower().endswith(suffix):
            return name[: -len(suffix)]
    return name


def _claim_seed(launch: dict[str, Any]) -> str:
    """Return what seeds this process, or "". Processes that are independent alone must stay so: other programs, other
    ranks, and further starts of the same program within this launch."""
    if not launch.get("draw") or launch.get("own_data") or IN_TRAINING in os.environ:
        return ""
    if "from multiprocessing.resource_tracker import" in " ".join(getattr(sys, "orig_argv", ())):
        return ""  # It starts together with the script's first child, and would race it for a number.
    program = _program()
    if "LOCAL_RANK" in os.environ:
        rank = os.environ.get("RANK", os.environ["LOCAL_RANK"])
    else:
        rank = "0"
    folder = f"{launch['started']}.{program}.{rank}"
    try:
        start = _claim_start(folder)
        vars(sys)["anabranch_claim"] = os.path.join(folder, str(start))
    except OSError:  # A container may hide the launcher's folder.
        start = 0
    return f"{launch['draw']} {program} {rank} {start}"


def _claim_start(folder: str) -> int:
    """Number this start, in a time that does not grow with the earlier ones.

    The folder has a counter with one byte for each start, and a file for each number that `keep_draw` has given back.
    """
    with contextlib.suppress(FileExistsError):
        os.mkdir(folder, 0o700)
    for start in sorted(int(name) for name in os.listdir(folder) if name.isdecimal()):
        with contextlib.suppress(FileNotFoundError):  # Another process has taken it.
            os.unlink(os.path.join(folder, str(start)))
            return start
    with open(os.path.join(folder, "counter"), "ab", buffering=0) as counter:
        counter.write(b".")
        return counter.tell() - 1


def _seed(module: Any) -> None:
    """Seed a global generator, in a way that lets `session/generators.py` see whether the script seeds it again."""
    name = module.__name__
    seed = 2**63 + random.Random(f"{_common_seed} {name}").getrandbits(62)
    if name == "random":
        if _common_seed:
            module.seed(seed)
        _first_seeds[name] = seed
        module.seed = _NotedSeed(module.seed)
    elif name == "torch":
        if _common_seed:
            module.manual_seed(seed)
        _first_seeds[name] = module.initial_seed()
    elif _common_seed:
        module.set_state(module.RandomState(seed % 2**32).get_state())


class _NotedSeed:
    """A wrapper of `random.seed` that records its use, since Python's generator does not remember being seeded."""

    def __init__(self, original: Any) -> None:
        functools.update_wrapper(self, original)
        self._original = original

    def __call__(self, *args: Any, **named: Any) -> None:
        _first_seeds.pop("random", None)
        self._original(*args, **named)

    def __reduce__(self) -> str:
        return "seed"


def _count_fork() -> None:
    global _forks
    _forks += 1


def _diverge_in_fork() -> None:
    """Give a fork other seeds than its siblings for the libraries that it has yet to import, as it has alone."""
    global _common_seed
    if _common_seed:
        _common_seed = "" if IN_TRAINING in os.environ else f"{_common_seed} fork {_forks}"


_forks = 0  # that this process has made
_common_seed = ""
_first_seeds: dict[str, int] = {}  # by module


class Finder:
    """An import hook that seeds a library, or attaches Anabranch to it, once its module has been executed."""

    def __init__(self, launch: dict[str, Any]) -> None:
        self._launch = launch
        #: What to do with each module. Only these are intercepted.
        self.after_import: dict[str, Callable[[Any], None]] = {OPTIMIZERS: self._watch_optimizers}
        self.after_import.update(dict.fromkeys(GENERATORS, _seed))
        self.after_import.update(dict.fromkeys(TRAINERS, self._attach))
        self.after_import.update(dict.fromkeys(TRACKERS, self._watch_tracker))
        self.after_import["torch"] = self._seed_and_attach

    def add(self, name: str, action: Callable[[Any], None]) -> None:
        """Pass a module to `action` once it is imported, after any earlier action."""
        earlier = self.after_import.get(name)

        def act(module: Any) -> None:
            if earlier is not None:
                earlier(module)
            action(module)

        self.after_import[name] = act

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        if name not in self.after_import:
            return None
        if name == "torch":
            _note_torch(self._launch)
        for finder in sys.meta_path:
            if finder is self:
                continue
            spec = finder.find_spec(name, path, target)
            if spec is not None:
                if spec.loader is not None:  # A plain folder has none, such as that of W&B's logs.
                    spec.loader = _Loader(spec.loader, self.after_import[name])  # type: ignore[assignment]
                return spec
        return None

    def _watch_optimizers(self, module: Any) -> None:
        if self._launch and _has_anabranch():
            is_declared = bool(self._launch.get("loss"))
            _import_part("unjoined").watch(module, is_declared=is_declared)

    def _watch_tracker(self, module: Any) -> None:
        if self._launch and sys.version_info[:2] >= OLDEST_PYTHON and _has_anabranch():
            _import_part(f"trackers.{TRACKERS[module.__name__]}").watch(module)

    def _seed_and_attach(self, module: Any) -> None:
        _seed(module)
        self.attach_to_torch(module)

    def attach_to_torch(self, module: Any) -> None:
        """The command may also start a Python without Anabranch, which uses torch only to prepare data."""
        if self._launch.get("loss") or (sys.version_info[:2] >= OLDEST_PYTHON and _has_anabranch()):
            self._attach(module)

    def _attach(self, module: Any) -> None:
        if not _has_anabranch():
            raise SystemExit(f"anabranch launch: {sys.executable} cannot import anabranch: install it there")
        if self._launch.get("integration"):
            importlib.import_module(self._launch["integration"]).attach(module)


class _Loader:
    """Wraps a module's own loader, and calls a function once the module has been executed."""

    def __init__(self, loader: Any, after_import: Callable[[Any], None]) -> None:
        self._loader = loader
        self._after_import = after_import

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any) -> None:
        self._loader.exec_module(module)
        if module.__name__ in (*GENERATORS, *TRACKERS, "numpy"):
            module.__loader__ = self._loader
            module.__spec__.loader = self._loader
        self._after_import(module)


def _has_anabranch() -> bool:
    return importlib.util.find_spec("anabranch") is not None


def _import_part(name: str) -> Any:
    """This file is the launcher's, whereas the rest of the hook comes from the script's environment."""
    if importlib.util.find_spec("anabranch.hook") is None:
        raise ImportError(f"{sys.executable} has an older Anabranch than `anabranch launch`: upgrade it there")
    return importlib.import_module(f"anabranch.hook.{name}")


def _note_torch(launch: dict[str, Any]) -> None:
    """The launcher looks for processes that have torch but not this hook, until a trainer has started."""
    if "started" in launch and not os.path.exists(launch["started"]):
        with contextlib.suppress(OSError), open(launch["started"] + TORCH_USERS, "a") as file:
            file.write(f"{os.getpid()}\n")


def _install_guards(launch: dict[str, Any], finder: Finder, files: FilesSeen) -> None:
    """Let `guards.py` end a script of `launch --on` that needs something which its worker was not given."""
    if not (launch.get("own_gpu") or launch.get("has_placeholders")):
        return
    if sys.version_info[:2] < OLDEST_PYTHON or not _has_anabranch():
        return
    guards = _import_part("guards")
    if launch["own_gpu"]:
        guards.check_program(launch["own_folder"], _program())
    if launch["has_placeholders"]:
        files.check = functools.partial(guards.check_file, launch["own_folder"])
        finder.add("safetensors", functools.partial(guards.watch_safetensors, launch["own_folder"]))


def _watch_files(launch: dict[str, Any], finder: Finder) -> None:
    """Let `file_wrappers.py` tell `launch --on` what its script seeks, and where it saves."""
    if not launch.get("own_folder") or sys.version_info[:2] < OLDEST_PYTHON or not _has_anabranch():
        return
    if launch.get("first_folder"):
        private = _import_part("private_wrappers")
        files = private.PrivateFiles(launch["own_folder"], launch["first_folder"])
        _wrap_files(private.PrivateWrappers(files), finder)
        return
    file_wrappers = _import_part("file_wrappers")
    wrappers = file_wrappers.FileWrappers(launch["own_folder"])
    _wrap_files(wrappers, finder)
    for name in file_wrappers.PACKAGE_SEARCHES:
        finder.add(name, wrappers.overlook_package_search)
    finder.add(OPTIMIZERS, wrappers.tracker.watch_steps)
    finder.add("numpy", wrappers.watch_numpy)


def _isolate_brief_run(finder: Finder) -> None:
    """A Python that cannot be isolated must not run the script. `site` would only print an error, and go on."""
    if not os.environ.get(BRIEF_RUN):
        return
    try:
        run = _import_part("brief.brief_run").current()
        _wrap_files(_import_part("brief.files").DivertingWrappers(run), finder)
        for name in TRACKERS:
            del finder.after_import[name]
        finder.after_import.update(_import_part("brief.services").AFTER_IMPORT)
    except Exception as error:
        if importlib.util.find_spec("torch") is not None:  # Otherwise it is a tool such as `conda run`.
            sys.stderr.write(f"anabranch: {sys.executable} cannot load Anabranch ({error}): install it there\n")
            os._exit(2)


def _wrap_files(wrappers: Any, finder: Finder) -> None:
    wrappers.watch()
    for name in _import_part("path_functions").BY_MODULE:
        finder.add(name, wrappers.watch_library)


def _run_the_hidden_sitecustomize() -> None:
    """The environment may have a module of this name too, which this one has displaced."""
    here = os.path.dirname(os.path.realpath(__file__))
    others = [entry for entry in sys.path if os.path.realpath(entry) != here]
    spec = importlib.machinery.PathFinder.find_spec("sitecustomize", others)
    if spec is not None and spec.loader:
        module = importlib.util.module_from_spec(spec)
        sys.modules["sitecustomize"] = module
        spec.loader.exec_module(module)


def _keep_torchrun_standalone() -> None:
    """Kubeflow sets these for a job on several nodes, for which `torchrun --standalone` would wait forever."""
    if "--standalone" in getattr(sys, "argv", ()):
        for name in ("PET_NNODES", "PET_NODE_RANK", "PET_MASTER_ADDR", "PET_MASTER_PORT"):
            os.environ.pop(name, None)


if __name__ == "sitecustomize":
    _keep_torchrun_standalone()
    _launch = json.loads(os.environ.get(VARIABLE) or "{}")
    _common_seed = _claim_seed(_launch)
    if sys.platform != "win32":
        os.register_at_fork(before=_count_fork, after_in_child=_diverge_in_fork)
    vars(sys)["anabranch_first_seeds"] = _first_seeds
    for _name in ("random", *GENERATORS):
        if sys.modules.get(_name) is not None:
            _seed(sys.modules[_name])
    if "torch" in sys.modules:  # A .pth file has imported it.
        _note_torch(_launch)
    _finder = Finder(_launch)
    if "torch" in sys.modules:
        _finder.attach_to_torch(sys.modules["torch"])
    _files = FilesSeen()
    _isolate_brief_run(_finder)
    _install_guards(_launch, _finder, _files)
    _watch_files(_launch, _finder)
    sys.meta_path.insert(0, _finder)
    _run_the_hidden_sitecustomize()
    _files.watch()
