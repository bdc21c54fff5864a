"""Reduces examples to a fingerprint that machines can compare.

Integers and text are hashed. Floats differ in their last bits between machines, so they are reduced to a few random
projections, whose distance estimates that of the data.
"""

from __future__ import annotations

import math
import os
from collections import defaultdict
from collections.abc import Iterable, Mapping
from functools import cache
from typing import Any

import numpy as np
import torch
from blake3 import blake3
from numpy.typing import NDArray

from anabranch.inspection.machine import is_path, short_digest
from anabranch.workers.common.children import attributes

MAX_FIELDS = 8  # of floats that are kept apart, so that large inputs do not hide a changed label

_WIDTH = 1 << 14
_PROJECTIONS = 6
_MAX_DEPTH = 5


@cache
def _directions() -> NDArray[np.float64]:
    return np.random.RandomState(0).standard_normal((_WIDTH, _PROJECTIONS))


class _FloatDataSketch:
    """Reduces a stream of floats to its norm and a few random projections, which rounding barely changes."""

    def __init__(self) -> None:
        self._parts: list[Any] = []
        self._size = 0
        self._square = 0.0
        self._sums = np.zeros(_PROJECTIONS)
        self._draws = np.random.RandomState(1)

    def add(self, values: NDArray[Any]) -> None:
        self._parts.append(values.ravel())
        self._size += values.size
        if self._size >= 16 * _WIDTH:
            self.result()

    def result(self) -> list[float]:
        """Project the waiting values, and return the norm followed by the projections."""
        if self._size:
            values = np.concatenate([*self._parts, np.zeros(-self._size % _WIDTH)])
            values[~(np.abs(values) < 1e30)] = 0  # Masks and missing values would drown the rest.
            rows = values.reshape(-1, _WIDTH) @ _directions()
            self._sums += (rows * self._draws.choice([-1, 1], rows.shape)).sum(axis=0)
            self._parts = []
            self._size = 0
            self._square += float(values @ values)
        return [float(f"{number:.10g}") for number in (math.sqrt(self._square), *self._sums)]


class Content:
    """Accumulates a fingerprint of examples, batches or columns: a hash, and random projections of their floats."""

    def __init__(self, values: Iterable[Any] = ()) -> None:
        self._hash = blake3()
        self._floats = defaultdict[str, _FloatDataSketch](_FloatDataSketch)
        self.is_readable = True
        for value in values:
            self.add(value)

    def digest(self) -> str:
        """Return the hash of everything but the floats, of which it covers only the shapes."""
        return self._hash.hexdigest()[:16]

    def sketches(self) -> dict[str, list[float]]:
        """Return the norm and the projections of each field of floats, by a digest of the field's name."""
        return {short_digest(name): sketch.result() for name, sketch in self._floats.items()}

    def add(self, value: Any, name: str = "", depth: int = _MAX_DEPTH) -> None:
        """Add a value with all its parts, down to `depth` levels. Floats with the same `name` share a sketch."""
        if isinstance(value, str):
            # Machines keep their files in different folders.
            text = os.path.basename(value) if is_path(value) else value
            self._hash.update(text.encode(errors="backslashreplace") + b"\0")
        elif isinstance(value, bytes):
            self._hash.update(value)
        elif value is None or isinstance(value, int):
            self._hash.update(f"{value},".encode())
        elif isinstance(value, torch.Tensor):
            if value.dtype == torch.bfloat16:  # numpy lacks this type.
                value = value.float()
            self._add_array(value.numpy(force=True), name)
        elif isinstance(value, float) or hasattr(type(value), "__array_interface__"):
            self._add_array(np.asarray(value), name)
        elif isinstance(value, os.PathLike):
            self.add(os.path.basename(value))
        elif depth and isinstance(value, list | tuple):
            if len(value) > MAX_FIELDS and set(map(type, value)) in ({int}, {float}):
                return self._add_array(np.asarray(value), name)
            for index, part in enumerate(value):
                self.add(part, f"{name}.{min(index, 2)}", depth - 1)
        elif depth and (isinstance(value, Mapping) or (value := attributes(value))):
            for key in sorted(value, key=str):
                self.add(value[key], f"{name}.{key}", depth - 1)
        else:
            self.is_readable = False
        return None

    def _add_array(self, values: NDArray[Any], name: str) -> None:
        self._hash.update(str(values.shape).encode())
        is_image = values.dtype == np.uint8 and values.ndim > 2  # Decoders round differently.
        if values.dtype.kind == "f" or is_image:
            if name not in self._floats and len(self._floats) >= MAX_FIELDS:
                name = ""  # The remaining fields share one sketch.
            self._floats[name].add(values)
        elif values.dtype.kind in "OU":
            for value in values.ravel().tolist():
                self.add(value, name, 2)
        else:
            self._hash.update(values.tobytes())

    def add_column(self, column: Any, name: str) -> None:
        """Add an Arrow array, whatever its layout in memory."""
        column = getattr(column, "storage", column)
        if hasattr(column, "value_lengths"):
            self.add(column.value_lengths().fill_null(-1).to_numpy(), name)
            self.add_column(column.flatten(), name)
        elif column.type.num_fields:
            for index, part in enumerate(column.flatten()):
                self.add_column(part, f"{name}.{index}")
        else:
            self.add(column.to_numpy(zero_copy_only=False), name)
