"""Detection of workers that train on the same batches, from samples of their updates to one fragment.

The plain cosine cannot tell: with large batches or a small learning rate, workers on different batches reach 0.99.
What they have in common changes slowly, however, so each update is first made orthogonal to its sender's previous
ones. The residual is mostly batch noise, which is shared only if the batches are.

At most `MAX_WORKERS_TRACKED` workers are compared. That bounds the cost, and still exposes a script that a whole
fleet runs.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import combinations

import numpy as np

from anabranch.model import Float32

MAX_WORKERS_TRACKED = 32  # workers
ELEMENTS = 2048  # kept of a sample, approximately
HISTORY = 3  # previous updates that are projected out
COSINE_SMOOTHING = 0.2  # share of the newest cosine in a pair's running mean, which starts at zero
DUPLICATE_COSINE = 0.7  # running mean above which a pair is reported; small models on different batches reach 0.55
MERGES_UNTIL_FORGOTTEN = 32  # merges without a worker, after which its place is free
NEGLIGIBLE_NORM = 1e-3  # relative norm below which a residual is rounding error


@dataclass
class _WorkerUpdateHistory:
    last_merge: int = 0
    history: deque[Float32] = field(default_factory=lambda: deque(maxlen=HISTORY))
    similarity: dict[str, float] = field(default_factory=dict)  # by the other worker's name


class Duplicates:
    """Detects workers that train on the same batches, by the similarity of their updates in common merges."""

    def __init__(self) -> None:
        self._senders: dict[str, _WorkerUpdateHistory] = {}
        self._merges = 0

    def twin(self, name: str) -> str | None:
        """A worker whose updates nearly equal this one's; "" if there is none, None if nothing was compared."""
        sender = self._senders.get(name)
        if sender is None or not sender.similarity:
            return None
        alike = [other for other, mean in sender.similarity.items() if mean > DUPLICATE_COSINE]
        return max(alike, key=lambda other: self._senders[other].last_merge, default="")

    def merged(self, samples: Iterable[tuple[str, Float32 | None]]) -> None:
        """Compare the updates of one merge, given as the sender's name and `RecentDirection.sample`."""
        self._merges += 1
        self._forget_absent()
        residuals = {}
        for name, sample in samples:
            if sample is None or (name not in self._senders and len(self._senders) >= MAX_WORKERS_TRACKED):
                continue
            sender = self._senders.setdefault(name, _WorkerUpdateHistory())
            kept = sample[:: max(1, sample.size // ELEMENTS)].copy()
            if len(sender.history) == HISTORY:
                residuals[name] = _orthonormal([*sender.history, kept])[-1]
            sender.history.append(kept)
            sender.last_merge = self._merges
        for first, other in combinations(residuals, 2):
            mean = self._senders[first].similarity.get(other, 0.0)
            mean += COSINE_SMOOTHING * (float(residuals[first] @ residuals[other]) - mean)
            self._senders[first].similarity[other] = mean
            self._senders[other].similarity[first] = mean

    def _forget_absent(self) -> None:
        for name in [
            name
            for name, sender in self._senders.items()
            if self._merges - sender.last_merge > MERGES_UNTIL_FORGOTTEN
        ]:
            for other in self._senders.pop(name).similarity:
                del self._senders[other].similarity[name]


def _orthonormal(vectors: Iterable[Float32]) -> list[Float32]:
    """Gram-Schmidt orthonormalization. A vector that the earlier ones span becomes zero."""
    basis: list[Float32] = []
    for vector in vectors:
        rest = vector.copy()
        for unit in basis:
            rest -= (rest @ unit) * unit
        norm = np.linalg.norm(rest)
        rest *= 1 / norm if norm > NEGLIGIBLE_NORM * np.linalg.norm(vector) else 0
        basis.append(rest)
    return basis
