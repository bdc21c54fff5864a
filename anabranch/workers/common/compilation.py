"""Suspends `torch.compile`."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import torch

_lock = threading.Lock()
_setting = ExitStack()
_suspensions = 0  # the open contexts of `without_compilation`


@contextmanager
def without_compilation() -> Iterator[None]:
    """Run the functions and modules of `torch.compile` as if they were not compiled.

    The setting applies to the whole process, so the last of several overlapping threads restores it.
    """
    global _suspensions
    with _lock:
        if not _suspensions:
            _setting.enter_context(torch.compiler.set_stance("force_eager"))
        _suspensions += 1
    try:
        yield
    finally:
        with _lock:
            _suspensions -= 1
            if not _suspensions:
                _setting.close()
