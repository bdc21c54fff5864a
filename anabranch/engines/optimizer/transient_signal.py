"""Measures the part of a worker's true gradient that changes within a few steps, which limits its stride.

Noise does not harm a longer step, and neither does a gradient that stays the same: four short steps along it equal
one long step. Only a gradient that reacts to the last steps does. That part shows as a difference between the cosines
of neighboring gradients and those of distant ones.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

NEAR_LAGS = 3  # Gradients that are at most so many steps apart are neighbors.
COMPARED_STEPS = 16  # A gradient is compared with at most so many earlier ones.
DECAY = 0.99  # An old measurement keeps this share of its weight in each step.
MIN_SHARE = 0.003  # A smaller share cannot be told from none.
MAX_SHARE = 1 - MIN_SHARE


class TransientSignal:
    """Measures how much of the true gradient changes within a few steps. `add` takes successive directions.

    Attributes:
        share: The changing part's share of a gradient's squared norm. Whatever is uncertain counts as changing.
    """

    def __init__(self) -> None:
        self.share = MAX_SHARE
        self._earlier: NDArray[Any] | None = None
        self._counts = np.zeros(NEAR_LAGS + 1)  # These have an entry for each near lag, and one for all others.
        self._sums = np.zeros(NEAR_LAGS + 1)
        self._squares = np.zeros(NEAR_LAGS + 1)

    def interrupt(self) -> None:
        """The next gradients do not follow the last ones."""
        self._earlier = None

    def add(self, directions: NDArray[Any]) -> None:
        """`directions` has the shape [steps, tensors, elements], and unit vectors or NaN in its last dimension."""
        steps = len(directions)
        if self._earlier is not None and self._earlier.shape[1:] == directions.shape[1:]:
            directions = np.concatenate([self._earlier, directions])
        self._earlier = directions[-COMPARED_STEPS:]
        for totals in (self._counts, self._sums, self._squares):
            totals *= DECAY**steps
        for lag in range(1, min(COMPARED_STEPS, len(directions))):
            cosines = _mean_cosines(directions[lag:][-steps:], directions[:-lag][-steps:])
            entry = min(lag - 1, NEAR_LAGS)
            self._counts[entry] += len(cosines)
            self._sums[entry] += cosines.sum()
            self._squares[entry] += np.square(cosines).sum()
        if self._counts.min() >= 2:
            self.share = self._estimate()

    def _estimate(self) -> float:
        means = self._sums / self._counts
        variance = max(0.0, (self._squares - self._sums * means).sum()) / (self._counts.sum() - len(means))
        errors = np.sqrt(variance * (1 / self._counts[:-1] + 1 / self._counts[-1]))
        plausible = np.hypot(means[:-1] - means[-1], errors)
        return float(np.clip(plausible.max(), MIN_SHARE, MAX_SHARE))


def _mean_cosines(later: NDArray[Any], earlier: NDArray[Any]) -> NDArray[Any]:
    """Return the mean over the tensors for each pair of steps that has any finite cosine."""
    cosines = np.einsum("ste,ste->st", later, earlier)
    counts = np.isfinite(cosines).sum(axis=1)
    means: NDArray[Any] = np.nansum(cosines, axis=1)[counts > 0] / counts[counts > 0]
    return means
