"""Cosine similarity between updates and recent merges, on a cheap, secret sample of a fragment's elements.

Honest updates are nearly orthogonal, but correlate slightly with recent merges, even on different data. Inverted
updates correlate negatively, and noise not at all. `core/members/agreement.py` decides from many such cosines.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from anabranch.merge._blocks import Float32
from anabranch.merge.codecs import SHARING
from anabranch.merge.fragments import Fragment
from anabranch.merge.packed import PACKED_ABOVE, PackedUpdate, Update

SAMPLE_ELEMENTS = 1 << 14  # elements: chance alone then gives cosines of 0.008
MIN_FRAGMENT_ELEMENTS = 1 << 10  # minimum fragment size for meaningful cosines
RUN = SHARING  # contiguous elements per draw, because scattered reads are slow
SENDERS_KEPT = 64  # senders whose last sample is kept
NEGLIGIBLE_NORM = 1e-6  # norm below which a sum of samples has cancelled
REPEATED_COSINE = 0.99  # cosine of a contribution that repeats the one before
NOISE_FREE_COSINE = 0.9  # cosine with recent merges that indicates noise-free training
DIRECTION_SMOOTHING = 0.1  # share of the newest merge in the running mean


class RecentDirection:
    """The direction of a fragment's recent merged updates on a sample of its elements, for scoring new updates."""

    def __init__(self, fragment: Fragment, seed: int) -> None:
        """`seed` selects the sample and must be kept from workers."""
        count = fragment.weights
        if fragment.size > PACKED_ABOVE:  # A packed update is sampled by its int4 groups.
            count = fragment.rounded
        self._runs: NDArray[np.intp] | None = None  # None: all
        ends = [stop for _, _, stop in fragment.segments if stop <= count]
        if count > SAMPLE_ELEMENTS:
            chosen = np.random.default_rng([seed, fragment.index]).choice(
                count // RUN, SAMPLE_ELEMENTS // RUN, replace=False
            )
            self._runs = np.sort(chosen)
            places = (self._runs[:, None] * RUN + np.arange(RUN)).ravel()
            ends = np.searchsorted(places, ends).tolist()
        self._spans = list(pairwise([0, *ends]))  # each tensor's range in a sample
        self._large_enough = count >= MIN_FRAGMENT_ELEMENTS
        self._recent: Float32 | None = None  # running mean of merged steps
        self._last: dict[str, Float32] = {}  # by sender

    def sample(self, delta: Update) -> Float32 | None:
        """Return a unit-norm sample in which tensors count by size, not by norm, or None if it is uninformative."""
        if not self._large_enough:
            return None
        taken: Float32
        if self._runs is None:
            taken = delta[: self._spans[-1][1]].copy()
        elif isinstance(delta, PackedUpdate):
            taken = delta.groups(self._runs)
        else:
            taken = delta[: delta.size // RUN * RUN].reshape(-1, RUN)[self._runs].ravel()
        with np.errstate(all="ignore"):
            for start, stop in self._spans:
                part = taken[start:stop]
                norm = math.sqrt(_dot(part, part))
                if norm > 0:
                    part *= np.float32(math.sqrt(part.size) / norm)
            norm = math.sqrt(_dot(taken, taken))
        if not 0 < norm < math.inf:
            return None
        taken /= np.float32(norm)
        return taken

    def agreement(self, sender: str, sample: Float32 | None) -> float | None:
        """Return the cosine with recent merges, if any. They include the sender's own updates, because its data may
        differ. A repeated update scores 0.0, unless the whole model keeps moving in that direction."""
        if (
            sample is None
            or self._recent is None
            or (norm := math.sqrt(_dot(self._recent, self._recent))) < NEGLIGIBLE_NORM
        ):
            return None
        cosine = _dot(sample, self._recent) / norm
        last = self._last.get(sender)
        repeats = last is not None and _dot(sample, last) > REPEATED_COSINE
        if repeats and abs(cosine) < NOISE_FREE_COSINE:
            return 0.0
        return cosine

    def merged(self, parts: Sequence[tuple[str, Float32 | None, float]]) -> None:
        """Update the direction from a merge's senders, samples and weights."""
        largest = max((weight for _, _, weight in parts), default=0.0) or 1.0
        total = np.zeros(self._spans[-1][1] if self._spans else 0, np.float32)
        for sender, sample, weight in parts:
            if sample is not None:
                total += np.float32(weight / largest) * sample
                self._last.pop(sender, None)
                self._last[sender] = sample
        for sender in list(self._last)[:-SENDERS_KEPT]:
            del self._last[sender]
        norm = math.sqrt(_dot(total, total))
        if norm > NEGLIGIBLE_NORM:
            step = total / np.float32(norm)
            if self._recent is None:
                self._recent = step
            else:
                self._recent = np.add(self._recent, DIRECTION_SMOOTHING * (step - self._recent), dtype=np.float32)


def _dot(one: Float32, other: Float32) -> float:
    """Without BLAS, whose threads take longer to wake than this."""
    return float(np.einsum("i,i->", one, other, optimize=False))
