"""Notices a learning rate that follows a counter of examples or tokens. Such a counter sees only the slices.

A worker's first slices alternate with whole batches (`declaration.py`). A schedule that counts steps changes the rate
by about the same amount in each of them. One that counts examples changes it half as much after half a batch.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

from anabranch.frontends.unchanged_loop.states import TrackedBatch

COMPARED_STEPS = 5  # in a row, whose sizes must rise and fall in turn
MIN_SIZE_RATIO = 1.2  # between two neighbors
TOLERANCE = 0.4  # of the exponent, which is 1 for a counter of examples and 0 for a counter of steps


class ScheduleCheck:
    """Detects a learning rate that follows a count of examples. Call `observe` after each step trained here.

    Attributes:
        follows_examples: Whether the rate has changed in proportion to the sizes of the steps.
    """

    def __init__(self) -> None:
        self.follows_examples = False
        self._sizes: deque[int] = deque(maxlen=COMPARED_STEPS + 1)
        self._rates: deque[float] = deque(maxlen=COMPARED_STEPS + 1)
        self._was_sliced = False

    def observe(self, batches: Sequence[TrackedBatch], rates: Sequence[Any]) -> None:
        """Rates in tensors are left out, because reading one would wait for its device."""
        self._sizes.append(sum(batch.size for batch in batches))
        self._rates.append(sum(rate for rate in rates if isinstance(rate, float)))
        is_sliced = any(batch.size < batch.whole for batch in batches)
        if is_sliced != self._was_sliced and len(self._rates) > COMPARED_STEPS:
            self._compare()
        self._was_sliced = is_sliced

    def _compare(self) -> None:
        """The script may count a batch before its step, or after it."""
        changes = [after - before for before, after in pairwise(self._rates)]
        sizes = list(self._sizes)
        if _are_proportional(changes, sizes[1:]) or _are_proportional(changes, sizes[:-1]):
            self.follows_examples = True


def _are_proportional(changes: list[float], sizes: list[int]) -> bool:
    is_monotonic = min(changes) > 0 or max(changes) < 0
    if not is_monotonic or not all(sizes):
        return False
    growths = [math.log(after / before) for before, after in pairwise(sizes)]
    alternates = all(first * second < 0 for first, second in pairwise(growths))
    if not alternates or min(map(abs, growths)) < math.log(MIN_SIZE_RATIO):
        return False
    responses = [math.log(after / before) for before, after in pairwise(changes)]
    return all(abs(response / growth - 1) < TOLERANCE for response, growth in zip(responses, growths, strict=True))
