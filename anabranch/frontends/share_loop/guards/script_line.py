"""Names the place in the script for a guard's message."""

from __future__ import annotations

import inspect

_LIBRARIES = ("anabranch", "torch", "accelerate")


def script_line() -> str:
    """Return the file and line of the script's code that is running."""
    frame = inspect.currentframe()
    while frame is not None and str(frame.f_globals.get("__name__")).partition(".")[0] in _LIBRARIES:
        frame = frame.f_back
    if frame is None:
        return "the script"
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"
