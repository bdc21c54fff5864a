"""Stops a script that a guard objects to, unless the user has accepted such differences."""

from __future__ import annotations

import inspect
import logging
from functools import cache

from anabranch.errors import UsageError
from anabranch.workers.model.comparison import ALLOW_VARIABLE, allowed

log = logging.getLogger("anabranch.worker")

_LIBRARIES = ("anabranch", "torch", "accelerate")


def refuse(problem: str) -> None:
    if not allowed(False):
        raise UsageError(f"{problem}. To continue all the same, set {ALLOW_VARIABLE}=1")
    _warn_once(problem)


@cache
def _warn_once(problem: str) -> None:
    log.warning("%s", problem)


def script_line() -> str:
    """Name the line of the script that is running."""
    frame = inspect.currentframe()
    while frame is not None and str(frame.f_globals.get("__name__")).partition(".")[0] in _LIBRARIES:
        frame = frame.f_back
    return "the script" if frame is None else f"{frame.f_code.co_filename}:{frame.f_lineno}"
