"""Gives a worker's part of a batch the weight that its tokens have in the script's whole batch.

Suppose that a loss is the mean over a batch's 400 tokens, and that a worker has a quarter of the examples, with 20
tokens. Its own mean would count each of them five times as much as alone, so its weight is 0.2.

A worker has not loaded the rest of the batch, and lets its own last parts stand in for it. If the script groups its
examples by length, the rest resembles the present part instead. The worker can measure that, because it trains the
parts of one batch in succession.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass
from itertools import pairwise
from statistics import fmean

REMEMBERED_PARTS = 256
SIGNIFICANCE = 2.5  # standard errors, below which a correlation is taken for chance
MEASURING_INTERVAL = 16  # parts between two measurements of the correlation, once the memory is full


@dataclass(frozen=True)
class _BatchPartLength:
    batch: int  # the number of the script's batch to which it belongs
    items: int
    length: float  # tokens per item

    @property
    def level(self) -> float:
        return math.log1p(self.length)


class TokenWeights:
    """Weighs a worker's part of a batch by its tokens, with its recent parts as an estimate of the whole batch."""

    def __init__(self) -> None:
        self._parts: deque[_BatchPartLength] = deque(maxlen=REMEMBERED_PARTS)  # newest first
        self._count = 0
        self._correlation = 0.0

    def weigh(self, tokens: float, items: int, position: int, whole: int) -> float:
        """Add a part, and return the factor on its mean loss.

        Args:
            tokens: What the part's own mean divides by.
            items: The part's examples.
            position: The place of its first example in the job's order.
            whole: The examples over which the script takes its mean.
        """
        if items >= whole:
            return 1.0
        own = _BatchPartLength(position // whole, items, tokens / items)
        other_length = self._other_length(own, whole - items)
        self._parts.appendleft(own)
        self._count += 1
        if self._count < REMEMBERED_PARTS or self._count % MEASURING_INTERVAL == 0:
            self._correlation = self._measure_correlation()
        if math.isclose(other_length, own.length):
            return 1.0
        return own.length * whole / (tokens + other_length * (whole - items))

    def _other_length(self, own: _BatchPartLength, missing: int) -> float:
        """Estimate the tokens per item in the rest of the batch."""
        items = 0
        tokens = 0.0
        for part in self._parts:
            if items == missing:
                break
            length = part.length
            if part.batch != own.batch:
                length = math.expm1(part.level + self._correlation * (own.level - part.level))
            taken = min(part.items, missing - items)
            items += taken
            tokens += taken * length
        return tokens / items if items else own.length

    def _measure_correlation(self) -> float:
        """Return how alike the lengths within a batch are: 0 if they are shuffled, and 1 if they are equal."""
        pairs = pairwise(self._parts)
        squares = [(one.level - other.level) ** 2 for one, other in pairs if one.batch == other.batch]
        mean = fmean(part.level for part in self._parts)
        variance = fmean((part.level - mean) ** 2 for part in self._parts)
        if not squares or not variance:
            return 0.0
        correlation = 1 - fmean(squares) / (2 * variance)
        return correlation if correlation * math.sqrt(len(squares)) > SIGNIFICANCE else 0.0
