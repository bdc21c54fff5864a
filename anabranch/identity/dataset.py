"""Summarizes a script's training data: all of it where that is quick, and otherwise an evenly spread sample.

Integers and text are hashed. Floats differ in their last bits between machines, so they are reduced to a few random
projections, whose distance estimates that of the data.
"""

from __future__ import annotations

import logging
import math
import os
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import cache
from typing import Any

import numpy as np
import torch
from blake3 import blake3
from numpy.typing import NDArray
from torch.utils.data import Subset, TensorDataset

from anabranch.identity.captured_values import CapturedValues, attributes
from anabranch.identity.machine import is_path, short_digest
from anabranch.identity.trials.state_restore import can_be_undone, same_draws, undone
from anabranch.workers.common.library_types import is_a
from anabranch.workers.sampling.examples import digest, exact_values, float_summary, row_digest
from anabranch.workers.sampling.generators import seeded

log = logging.getLogger("anabranch.worker")

READ_BUDGET_S = 3.0
QUICK_READ_SHARE = 0.15  # A quick summary takes this share of that time.
MIN_EXAMPLES = 8  # examples, which are read however long they take
SAMPLED_EXAMPLES = 512  # examples that pass through a table's transform, once the whole table has been read
MAX_FIELDS = 8  # of floats that are kept apart, so that large inputs do not hide a changed label
MAX_INDEXED = 1 << 23  # elements of a tensor that the loop indexes
TABLE_ROWS = 8192  # that are read at a time
TABLE_ELEMENTS = 2**22  # of one tensor that are read at a time
MAX_SORTED_EXAMPLES = 4096  # examples up to which a message can say that only their order differs

_WIDTH = 1 << 14
_PROJECTIONS = 6
_MAX_DEPTH = 5


@dataclass
class DatasetSummary:
    """A fingerprint of a dataset. Its keys say which examples were read, because a slower machine reads fewer."""

    digests: dict[str, str] = field(default_factory=dict)
    sketches: dict[str, list[float]] = field(default_factory=dict)  # the norm, and then the projections
    values: list[list[float]] = field(default_factory=list)
    is_complete: bool = False

    def add(self, name: str, content: Content, again: Content | None = None) -> bool:
        """Keep what a second reading has confirmed, and return whether that is everything."""
        again = again or content
        is_stable = content.digest() == again.digest()
        if is_stable:
            self.digests[name] = content.digest()
        sketches = content.sketches()
        others = again.sketches()
        self.sketches |= {f"{name}: {key}": sketch for key, sketch in sketches.items() if others.get(key) == sketch}
        return is_stable and sketches == others


@cache
def _directions() -> NDArray[np.float64]:
    return np.random.RandomState(0).standard_normal((_WIDTH, _PROJECTIONS))


class _FloatDataSketch:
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
        return self._hash.hexdigest()[:16]

    def sketches(self) -> dict[str, list[float]]:
        return {short_digest(name): sketch.result() for name, sketch in self._floats.items()}

    def add(self, value: Any, name: str = "", depth: int = _MAX_DEPTH) -> None:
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


def summary_of(
    dataset: Any, captured: CapturedValues, arrays: Mapping[str, Any], *, is_drawn: bool, is_quick: bool = False
) -> DatasetSummary:
    """`captured` is the dataset's state, and `arrays` are those of the rest of the script. The examples of a dataset
    that `is_drawn` are random batches."""
    summary = DatasetSummary()
    budget_s = READ_BUDGET_S * (QUICK_READ_SHARE if is_quick else 1)
    deadline = time.monotonic() + budget_s
    is_stored = type(dataset) in (list, tuple, range, TensorDataset)  # Reading it runs none of the script's code.
    is_safe = is_stored or can_be_undone(captured)
    try:
        with undone(captured) if is_safe and not is_stored else nullcontext():
            table = _table(dataset, deadline - budget_s / 4)
            if table is not None:
                summary.add("the table", table)
            if is_drawn or not is_safe:
                max_examples = MIN_EXAMPLES
            elif table is None:
                max_examples = len(dataset)
            else:
                max_examples = SAMPLED_EXAMPLES
            summary.is_complete = (
                _read_examples(dataset, captured, summary, max_examples, deadline) or table is not None
            )
            with same_draws(captured):
                if is_safe and not is_drawn and time.monotonic() < deadline:
                    _add_first_format(dataset, summary)
                if is_safe and not is_drawn and len(dataset) <= MAX_SORTED_EXAMPLES:
                    _add_rows_in_any_order(dataset, summary, min(deadline, time.monotonic() + budget_s / 10))
                if isinstance(dataset[0], int | np.integer):
                    _add_indexed(arrays, len(dataset), summary)
    except Exception as error:  # A custom sampler may use other keys, or avoid examples that cannot be read.
        log.debug("the dataset cannot be compared completely: %r", error)
    return summary


def _add_indexed(arrays: Mapping[str, Any], rows: int, summary: DatasetSummary) -> None:
    """A loader may yield only row numbers, with which the loop indexes its own tensors."""
    for name, array in [(name, array) for name, array in arrays.items() if len(array) >= rows][:MAX_FIELDS]:
        every = 1 + math.prod(array.shape) // MAX_INDEXED
        summary.add(f"the rows of {short_digest(name)}", Content([array[::every]]))
        summary.is_complete &= every == 1


def _add_rows_in_any_order(dataset: Any, summary: DatasetSummary, deadline: float) -> None:
    rows = [row_digest(dataset[index]) for index in range(len(dataset)) if time.monotonic() < deadline]
    if len(rows) == len(dataset):
        summary.digests["any row"] = digest(sorted(rows))


def _add_first_format(dataset: Any, summary: DatasetSummary) -> None:
    """Add what release 0.7 has stored about its jobs' data."""

    def read(count: int) -> list[Any]:
        with seeded(0):
            return [dataset[index] for index in np.linspace(0, len(dataset) - 1, count).astype(int).tolist()]

    first = read(MIN_EXAMPLES)
    second = read(MIN_EXAMPLES)
    values = float_summary(first)
    if values == float_summary(second):
        summary.values = values
    if list(map(exact_values, first)) == list(map(exact_values, second)):
        summary.digests["content"] = digest(list(map(exact_values, read(64))))


def _table(dataset: Any, deadline: float) -> Content | None:
    """Read whole columns, if the dataset has them and the time allows it."""
    content = Content()
    while type(dataset) is Subset:
        content.add(np.asarray(dataset.indices))
        dataset = dataset.dataset
    if type(dataset) is TensorDataset:
        elements = max(1, *(tensor.numel() for tensor in dataset.tensors))
        rows = max(1, min(TABLE_ROWS, TABLE_ELEMENTS * len(dataset) // elements))
        parts: Iterable[Any] = (dataset[start : start + rows] for start in range(0, len(dataset), rows))
    elif is_a(dataset, "datasets.arrow_dataset.Dataset"):
        parts = dataset.with_format("arrow").iter(TABLE_ROWS // 8)
    else:
        return None
    for part in parts:
        if time.monotonic() > deadline:
            return None
        if isinstance(part, tuple):
            content.add(part)
        else:
            for name in sorted(part.column_names):
                content.add_column(part[name].combine_chunks(), name)
    return content


def _read_examples(
    dataset: Any, captured: CapturedValues, summary: DatasetSummary, max_examples: int, deadline: float
) -> bool:
    """Read ever larger samples, and return whether they have covered the dataset."""
    size = len(dataset)
    start = 0
    is_complete = True
    # A stride near the golden section, without a common divisor, visits every example once and spreads them evenly.
    stride = next(candidate for candidate in range(int(0.618 * size), 2 * size + 2) if math.gcd(candidate, size) == 1)

    def read(numbers: range) -> Content | None:
        content = Content()
        with same_draws(captured):
            for index in sorted(number * stride % size for number in numbers):
                if numbers.start and time.monotonic() > deadline:
                    return None
                content.add(dataset[index])
        return content

    while start < min(size, max_examples):
        numbers = range(start, min(size, max(MIN_EXAMPLES, 2 * start)))
        content = read(numbers)
        again = content if type(dataset) in (list, tuple) else read(numbers)  # An augmentation may be unseeded.
        if content is None or again is None or not summary.add(f"{numbers.stop} examples", content, again):
            return False
        start = numbers.stop
        is_complete &= content.is_readable
    return is_complete and start == size
