"""Finds the libraries' caches, in which the downloads and compilations of a brief run stay for the launch.

A variable such as HF_HOME=$SCRATCH may name a folder that also has the user's results, and some tools save their
checkpoints in `~/.cache`. So only the libraries' own subfolders count.
"""

from __future__ import annotations

import getpass
import os
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from anabranch.hook.machine_paths import is_librarys_name, is_weights

MAX_SEARCHED_FILES = 20_000
COMPILER_CACHE = "TORCHINDUCTOR_CACHE_DIR"

_DOWNLOADERS = ("clip", "kagglehub", "modelscope", "whisper")  # Their subfolders of `~/.cache`.
_DOWNLOADS = ("models--", "datasets--", "spaces--", "kernels--", "downloads")  # within Hugging Face's caches


def _named(variable: str, default: Path) -> Path:
    return Path(os.environ.get(variable) or default).expanduser().resolve()


def by_variable() -> dict[str, Path]:
    """Return the caches that a variable can move."""
    user = f"uid_{os.getuid()}"
    with suppress(KeyError, OSError):  # A container's user may have no name.
        user = getpass.getuser()
    root = _named("XDG_CACHE_HOME", Path("~/.cache"))
    hugging_face = _named("HF_HOME", root / "huggingface")
    defaults = {
        "HF_HUB_CACHE": _named("HUGGINGFACE_HUB_CACHE", hugging_face / "hub"),
        "HF_DATASETS_CACHE": hugging_face / "datasets",
        "HF_MODULES_CACHE": hugging_face / "modules",
        "HF_METRICS_CACHE": hugging_face / "metrics",
        "HF_EVALUATE_CACHE": hugging_face / "evaluate",
        "HF_ASSETS_CACHE": hugging_face / "assets",
        "HF_XET_CACHE": hugging_face / "xet",
        "TORCH_EXTENSIONS_DIR": root / "torch_extensions",
        "UV_CACHE_DIR": root / "uv",
        "TRITON_CACHE_DIR": Path("~/.triton/cache"),
        "CUDA_CACHE_PATH": Path("~/.nv/ComputeCache"),
        COMPILER_CACHE: Path(tempfile.gettempdir(), f"torchinductor_{user}"),
    }
    if os.environ.get("TRANSFORMERS_CACHE"):  # Before its version 5, transformers heeds that.
        defaults["TRANSFORMERS_CACHE"] = root
    return {variable: _named(variable, default) for variable, default in defaults.items()}


def others() -> Iterator[Path]:
    """Yield the caches that only a library names, and which exist or are usual."""
    root = _named("XDG_CACHE_HOME", Path("~/.cache"))
    yield _named("TORCH_HOME", root / "torch") / "hub"
    for folder in {root, Path.home() / ".cache", Path.home() / "Library/Caches"}:
        for found in folder.glob("*/"):
            is_librarys = found.name in _DOWNLOADERS or is_librarys_name(f".cache/{found.name}")
            if is_librarys and found.name != "huggingface":
                yield found
    yield from Path.home().glob(".config/miopen")
    yield from Path.home().glob(".triton")


def may_hold_results(variable: str, cache: Path, named_paths: Sequence[Path]) -> bool:
    """Whether the user has put a cache into a folder with other files. `named_paths` are those of the command."""
    if not (os.environ.get(variable) or (variable.startswith("HF_") and _has_moved_hugging_face())):
        return False
    for path in named_paths:
        if cache in path.parents and not path.relative_to(cache).parts[0].startswith(_DOWNLOADS):
            return True
    names = list(islice(_other_files(cache), MAX_SEARCHED_FILES))
    return len(names) == MAX_SEARCHED_FILES or any(map(is_weights, names))


def _has_moved_hugging_face() -> bool:
    return any(map(os.environ.get, ("HF_HOME", "HUGGINGFACE_HUB_CACHE")))


def _other_files(cache: Path) -> Iterator[str]:
    for folder, subfolders, names in os.walk(cache):
        if folder == str(cache):
            subfolders[:] = [name for name in subfolders if not name.startswith(_DOWNLOADS)]
        yield from names
