"""Finds out whether a script pre-trains a language model, and whether its tokens are still fresh.

Such a model learns more slowly with local steps, which the orthogonal outer step makes up for. That step would make
a model overfit sooner, however, and it harms a fine-tuning.

A loop without a loader has no epochs, so the check looks at the tokens themselves. It keeps the hashes of a few
hundred *passages* from the first batches, and counts how often each comes again. The median ignores boilerplate.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from anabranch.engines.optimizer.response import steps_like_adam
from anabranch.queue.protocol.messages import Pretraining
from anabranch.workers.model.optimizer_copies import inner
from anabranch.workers.model.untrained import is_untrained

PASSAGE_TOKENS = 32
SAMPLED_BATCHES = 8  # give the passages
PASSAGES_PER_BATCH = 64
UNCOUNTED_BATCHES = 16  # A worker may compute one of its first batches twice, to examine the script.
READING_INTERVAL = 16  # batches, since reading the counts waits for the device
MAX_RECURRENCES = 3  # The data counts as repeated from about its fourth epoch on.
_FACTORS = (0x1F3D5B79, 0x2C9277B5)  # odd numbers that mix three tokens


class PretrainingCheck:
    """Follows the tokens that one worker trains. Create it while the model has the script's first weights.

    Attributes:
        finding: What the worker reports to the host. It never changes again once it is "repeated".
    """

    def __init__(self, model: torch.nn.Module, optimizers: Sequence[Any]) -> None:
        self.finding: Pretraining = ""
        has_table = any(isinstance(module, torch.nn.Embedding) for module in model.modules())
        self._is_watching = has_table and is_untrained(model) and all(map(steps_like_adam, map(inner, optimizers)))
        self._batches = 0
        self._passages = torch.zeros(0, dtype=torch.int64)  # sorted
        self._recurrences = torch.zeros(0)

    def observe(self, batch: Any, workers: int) -> None:
        """Take in a batch that this worker trains. The other `workers` will have met its passages about as often."""
        tokens = _tokens_in(batch) if self._is_watching else None
        if tokens is None:
            return
        hashes = _passage_hashes(tokens)
        self._batches += 1
        if self._batches <= SAMPLED_BATCHES:
            self._keep(hashes[:: max(1, len(hashes) // PASSAGES_PER_BATCH)])
        elif self._batches > UNCOUNTED_BATCHES:
            self._count(hashes.to(self._passages.device), max(1, workers))

    def _keep(self, hashes: torch.Tensor) -> None:
        self._passages = torch.unique(torch.cat([self._passages.to(hashes.device), hashes]))
        self._recurrences = torch.zeros(len(self._passages), device=hashes.device)
        self.finding = "fresh"

    def _count(self, hashes: torch.Tensor, workers: int) -> None:
        places = torch.searchsorted(self._passages, hashes).clamp_(max=len(self._passages) - 1)
        self._recurrences.index_add_(0, places, (self._passages[places] == hashes).float(), alpha=workers)
        if self._batches % READING_INTERVAL == 0 and self._recurrences.cpu().median() >= MAX_RECURRENCES:
            self.note_repetition()

    def note_repetition(self) -> None:
        """Call this if the script is known to repeat its data."""
        if self._is_watching:
            self.finding = "repeated"
        self._is_watching = False


def _tokens_in(batch: Any) -> torch.Tensor | None:
    """Return the first matrix of integers whose rows hold a passage."""
    if isinstance(batch, torch.Tensor):
        is_dense = type(batch) is torch.Tensor and batch.layout == torch.strided and not batch.is_nested
        are_tokens = is_dense and batch.dtype in (torch.int32, torch.int64) and batch.ndim == 2
        return batch if are_tokens and len(batch) and batch.shape[1] >= PASSAGE_TOKENS else None
    if isinstance(batch, Mapping):
        batch = [batch["input_ids"]] if "input_ids" in batch else list(batch.values())
    if not isinstance(batch, list | tuple):
        return None
    return next((tokens for tokens in map(_tokens_in, batch) if tokens is not None), None)


def _passage_hashes(tokens: torch.Tensor) -> torch.Tensor:
    """Hash the passage that begins at each token, as a running sum over the hashes of three tokens each."""
    tokens = tokens.long()
    triples = (tokens[:, :-2] * _FACTORS[0] + tokens[:, 1:-1]) * _FACTORS[1] + tokens[:, 2:]
    sums = torch.nn.functional.pad((triples * (triples >> 16)).cumsum(1), (1, 0))
    return (sums[:, PASSAGE_TOKENS - 2 :] - sums[:, : 2 - PASSAGE_TOKENS]).flatten()
