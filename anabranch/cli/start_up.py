"""Shortens the start and the end of the commands for which a launch waits."""

from __future__ import annotations

import atexit
import gc
from importlib import import_module


def load(*modules: str) -> None:
    """Import a command's modules, and keep the cycle collector from scanning them meanwhile and at the exit.

    Their objects stay for as long as the process does. Each of the two would take a tenth of a second or more.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        for module in modules:
            import_module(module)
    finally:
        if was_enabled:
            gc.enable()
    atexit.register(gc.freeze)


def collect_rarely() -> None:
    """The launcher has several lists for each file of a dataset, which the collector would scan again and again."""
    gc.set_threshold(max(gc.get_threshold()[0], 200_000))
