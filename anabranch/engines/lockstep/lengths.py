"""Deals a step's micro-batches by their lengths, so that no worker waits for one that has got all the long ones.

Suppose that two equal workers divide micro-batches of 900, 700, 200 and 100 tokens. In the script's order, the first
would train 1,600 tokens. It gets 900 and 100 instead. The step still has the same examples, and so the same gradient.
"""

from __future__ import annotations

import sys
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate
from statistics import fmean
from typing import Any

TOKENS = "input_ids"

#: Returns the tokens of the examples with these indices.
Lengths = Callable[[list[Any]], list[int]]


def lengths_of(dataset: object) -> Lengths | None:
    """Return None unless the tokens are stored. Code of the script could give each worker other lengths."""
    datasets: Any = sys.modules.get("datasets")
    table: Any = dataset
    if datasets is not None and type(dataset) is datasets.Dataset and TOKENS in table.column_names:
        column = table.with_format("arrow", columns=[TOKENS])
        return lambda indices: [_length(row) for row in column[indices][TOKENS]]
    if type(dataset) is list and dataset and isinstance(dataset[0], Mapping) and TOKENS in dataset[0]:
        return lambda indices: [_length(dataset[index].get(TOKENS)) for index in indices]
    return None


def _length(tokens: Any) -> int:
    try:
        return len(tokens)
    except TypeError:  # The row has a single token, or none.
        return 0


def balanced_order(lengths: Sequence[int], parts: Sequence[int]) -> list[int]:
    """Order the micro-batches with these `lengths` so that all `parts` of that order have about the same mean length.

    The parts follow the workers' speeds, so the workers then finish together.
    """
    if len(set(lengths)) == 1:
        return list(range(len(lengths)))
    micro = sum(parts) // len(lengths)
    ends = list(accumulate(parts))
    owners = [bisect_right(ends, place * micro + micro // 2) for place in range(len(lengths))]
    room = {owner: owners.count(owner) for owner in owners}
    taken: dict[int, list[int]] = {owner: [] for owner in room}
    excess = dict.fromkeys(room, 0.0)  # of each part's mean length over that of the step
    mean = fmean(lengths)

    def harm(owner: int, deviation: float) -> float:
        return (excess[owner] + deviation / room[owner]) ** 2 - excess[owner] ** 2

    for number in sorted(range(len(lengths)), key=lambda number: -abs(lengths[number] - mean)):
        deviation = lengths[number] - mean
        _, owner = min((harm(owner, deviation), owner) for owner in room if len(taken[owner]) < room[owner])
        taken[owner].append(number)
        excess[owner] += deviation / room[owner]
    return [number for numbers in taken.values() for number in sorted(numbers)]
