"""Substitutes for what the older supported releases of torch lack, and the error for what has no substitute."""

from __future__ import annotations

import re
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib import import_module

import torch

from anabranch.errors import UsageError

FSDP2_TORCH = (2, 6)  # the first release in which `fully_shard` and `DTensor` are public

_lock = threading.Lock()
_setting = ExitStack()
_suspensions = 0  # the open contexts of `without_compilation`


def has_torch(version: tuple[int, int]) -> bool:
    """Whether torch has at least this major and minor version."""
    return tuple(map(int, re.findall(r"\d+", torch.__version__)[:2])) >= version


def require_torch(feature: str, version: tuple[int, int]) -> None:
    """Raise `UsageError` if torch is too old for a feature that the script uses."""
    if not has_torch(version):
        major, minor = version
        raise UsageError(f"{feature} needs torch {major}.{minor} or newer, but this is torch {torch.__version__}")


@contextmanager
def without_compilation() -> Iterator[None]:
    """Run the functions and modules of `torch.compile` as if they were not compiled.

    The setting applies to the whole process, so the last of several overlapping threads restores it.
    """
    global _suspensions
    with _lock:
        if not _suspensions and has_torch((2, 6)):
            _setting.enter_context(torch.compiler.set_stance("force_eager"))  # noqa: TID251
        elif not _suspensions:
            _setting.enter_context(_without_frame_evaluation())
        _suspensions += 1
    try:
        yield
    finally:
        with _lock:
            _suspensions -= 1
            if not _suspensions:
                _setting.close()


@contextmanager
def _without_frame_evaluation() -> Iterator[None]:
    """Keep compiled functions from installing Dynamo's callback, as the stance `force_eager` does from torch 2.6.

    Dynamo's own setting `disable` would mark the code that runs meanwhile as never to be compiled.
    """
    names = vars(import_module("torch._dynamo.eval_frame"))
    name = "_maybe_set_eval_frame" if has_torch((2, 5)) else "set_eval_frame"
    set_callback = names[name]
    names[name] = lambda _callback: set_callback(None)
    try:
        yield
    finally:
        names[name] = set_callback
