"""Summarizes a script's training data: all of it where that is quick, and otherwise an evenly spread sample."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Iterable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from torch.utils.data import Subset, TensorDataset

from anabranch.inspection.captured_values import CapturedValues
from anabranch.inspection.content import MAX_FIELDS, Content
from anabranch.inspection.machine import short_digest
from anabranch.trials.state_restore import can_be_undone, same_draws, undone
from anabranch.workers.common.library_types import is_a
from anabranch.workers.sampling.examples import digest, exact_values, float_summary, row_digest
from anabranch.workers.sampling.generators import seeded

log = logging.getLogger("anabranch.worker")

READ_BUDGET_S = 3.0
QUICK_READ_SHARE = 0.15  # A quick summary takes this share of that time.
MIN_EXAMPLES = 8  # examples, which are read however long they take
SAMPLED_EXAMPLES = 512  # examples that pass through a table's transform, once the whole table has been read
MAX_INDEXED = 1 << 23  # elements of a tensor that the loop indexes
TABLE_ROWS = 8192  # that are read at a time
TABLE_ELEMENTS = 2**22  # of one tensor that are read at a time
MAX_SORTED_EXAMPLES = 4096  # examples up to which a message can say that only their order differs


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
                    _add_plain_sample(dataset, summary)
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


def _add_plain_sample(dataset: Any, summary: DatasetSummary) -> None:
    """Add a digest and the floats of a few examples. The oldest stored outlines have nothing else of their data."""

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
