"""Tells a further source of training data, such as a loader that every fourth step reads, from an evaluation.

Both are read beside the training loader. But only after a source does the script's next computation reach a loss,
and an optimizer steps before it has read much more.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any
from weakref import WeakSet

import torch

from anabranch.frontends.unchanged_loop.patches.loaders import LoaderPass
from anabranch.frontends.unchanged_loop.tracking.graphs import nodes_of


@dataclass
class _Candidate:
    """A second loader that may turn out to supply training data.

    `next_node` is the number of the first node of autograd after its latest batch, until that is looked up.
    """

    batches: int = 0
    next_node: int | None = None
    has_reached_loss: bool = False


class FurtherSources:
    """Tells a script's further sources of training data from the loaders of its evaluations.

    The training thread calls the methods in the order in which they stand here.
    """

    def __init__(self) -> None:
        self._loaders: WeakSet[Any] = WeakSet()
        self._candidates: dict[LoaderPass, _Candidate] = {}
        self._training_batches = 0  # in this step

    def __contains__(self, source: LoaderPass) -> bool:
        return source.loader() in self._loaders

    def note_training_batch(self) -> None:
        self._training_batches += 1

    def note_other_batch(self, source: LoaderPass) -> None:
        """Note a batch from another loader than the training one, which may turn out to be a further source."""
        if source not in self:
            candidate = self._candidates.setdefault(source, _Candidate())
            candidate.batches += 1
            candidate.next_node = torch._C._autograd._get_sequence_nr()

    def before_backward(self, roots: list[torch.Tensor]) -> None:
        """Note each candidate for which the first operation after its batch is a part of this loss."""
        for source, candidate in self._candidates.items():
            if candidate.next_node is not None and not (candidate.has_reached_loss or source.is_exhausted):
                candidate.has_reached_loss = candidate.next_node in (node._sequence_nr() for node in nodes_of(roots))
            candidate.next_node = None

    def end_step(self) -> None:
        """Accept the candidates that have reached the loss with only a few batches."""
        for source, candidate in self._candidates.items():
            loader = source.loader()
            is_brief = not source.is_exhausted and candidate.batches <= self._training_batches + 1
            if candidate.has_reached_loss and is_brief and loader is not None:
                self._loaders.add(loader)
        self._candidates.clear()
        self._training_batches = 0
