"""The inner loops of merges and of the integer codecs, in two implementations with identical results."""

from __future__ import annotations

import logging
from functools import cache
from importlib import import_module
from types import ModuleType

COMPILED_FROM = 1 << 20  # elements; below this, numba's start-up time and memory outweigh its speed

_is_loaded = False  # Once a large vector has paid for that, the model's small fragments gain too.


def kernels_for(size: int) -> ModuleType:
    """Return the faster of `compiled` and `plain` for a vector of this size."""
    global _is_loaded
    _is_loaded = _is_loaded or size >= COMPILED_FROM
    return _load("compiled" if _is_loaded else "plain")


@cache
def _load(name: str) -> ModuleType:
    try:
        return import_module(f"{__name__}.{name}")
    except Exception as error:  # A caller would blame the update that it is decoding.
        logging.getLogger("anabranch").warning("cannot load numba (%s): quantization will be slower", error)
        return import_module(f"{__name__}.plain")
