"""Loads a worker's part of a step as pieces of the script's micro-batches.

Suppose that a step has three micro-batches of four examples, and that a worker's part is the items 2 to 8. It then
trains two pieces: the second half of the first micro-batch, and the whole second one. Where the examples' lengths are
known, `lengths.py` first reorders the micro-batches.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from anabranch.engines.lockstep.lengths import balanced_order, lengths_of
from anabranch.queue.protocol.messages import JobRecipe
from anabranch.workers.sampling.sources import DatasetSource


@dataclass
class Piece:
    """Consecutive examples of one of the script's micro-batches, as its loader has collated them.

    Attributes:
        batch: What the loader has returned.
        items: The indices of the examples in the dataset.
        micro_batch: The number of its micro-batch within the step.
        is_own: Whether this worker trains it. The others' pieces are loaded only to count their tokens.
        is_divided: Whether its micro-batch has further examples.
        weight: Its share of its micro-batch's loss.
    """

    batch: Any
    items: list[Any]
    micro_batch: int
    is_own: bool = True
    is_divided: bool = False
    weight: float = 1.0


class _Span(NamedTuple):
    """The positions of a piece in the job's order."""

    positions: range
    micro_batch: int
    is_own: bool


class _PlannedStep(NamedTuple):
    step: int
    part: range
    parts: Sequence[int]
    spans: list[_Span]


class PieceLoader:
    """Loads the pieces of one step after another. Its loader prefetches later ones, as if the part stayed the same.

    Attributes:
        loads_all: Whether it also loads the other workers' pieces.
    """

    def __init__(self, source: DatasetSource, recipe: JobRecipe) -> None:
        self.loads_all = False
        self._source = source
        self._recipe = recipe
        self._planned: deque[_PlannedStep] = deque()
        self._lengths = lengths_of(source.order.dataset) if source.order.counts_examples else None

    def load(self, step: int, part: range, parts: Sequence[int] = ()) -> list[Piece]:
        """Return the pieces of the step after `step`, weighted by their examples. `parts` has all workers'."""
        source = self._source
        planned = self._planned
        if planned and (planned[0].step, planned[0].part, planned[0].parts) != (step, part, parts):
            planned.clear()
            source.forget()
        for later in range(step + len(planned), min(step + source.ahead + 1, self._recipe.steps)):
            spans = [span for span in self._spans(later, part, parts) if span.is_own or self.loads_all]
            planned.append(_PlannedStep(later, part, parts, spans))
            for span in spans:
                source.expect(np.arange(span.positions.start, span.positions.stop))
        pieces = []
        for span in planned.popleft().spans:
            weight = len(span.positions) / source.micro
            for batch in source.load():  # There is none after the end of an epoch.
                pieces.append(Piece(batch, source.loaded_items, span.micro_batch, span.is_own, weight < 1, weight))
        return pieces

    def examples_of(self, step: int) -> int:
        """Count the examples of the step after `step`, which has fewer at the end of an epoch."""
        recipe = self._recipe
        if not self._source.is_ragged((step + 1) * recipe.batch - self._source.micro):
            return recipe.batch
        return len(self._source.order.at(recipe, recipe.seed, np.arange(recipe.batch) + step * recipe.batch))

    def _order(self, step: int, parts: Sequence[int]) -> Sequence[int]:
        """Return the numbers of the step's micro-batches, in the order that the parts divide."""
        recipe = self._recipe
        count = recipe.batch // self._source.micro
        has_choice = 1 < sum(map(bool, parts)) < count and self.examples_of(step) == recipe.batch
        if self._lengths is None or not has_choice:
            return range(count)
        indices = self._source.order.at(recipe, recipe.seed, np.arange(recipe.batch) + step * recipe.batch)
        padded = np.reshape(self._lengths(indices), (count, -1)).max(axis=1)  # to the longest of each micro-batch
        return balanced_order(padded.tolist(), parts)

    def _spans(self, step: int, part: range, parts: Sequence[int]) -> Iterator[_Span]:
        """Cut each micro-batch where the part begins or ends. An epoch's short last one stays whole."""
        micro = self._source.micro
        for place, number in enumerate(self._order(step, parts) if part else ()):
            start = place * micro
            first = step * self._recipe.batch + (number - place) * micro
            cuts = [cut for cut in (part.start, part.stop) if start < cut < start + micro]
            if cuts and self._source.is_ragged(first + start):
                cuts = []
            for low, high in pairwise([start, *cuts, start + micro]):
                yield _Span(range(first + low, first + high), number, low in part)
