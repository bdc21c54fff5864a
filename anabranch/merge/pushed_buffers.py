"""Restates the buffers of pushed updates, which refer to older versions, for the version that they are merged into.

Changes of weights add up, but those of moving averages do not. If two workers each lower a variance from 1 to 0.1 and
push that one after the other, the sum is −0.8. So the synchronizer remembers the buffers of recent versions, recovers
each worker's values, and merges those. A worker keeps the changes that were not taken, and sends them again.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from anabranch.merge._blocks import Float32
from anabranch.merge.fragments import Fragment
from anabranch.merge.packed import Update, with_tail

# These limit one fragment's history.
_MAX_BYTES = 16 << 20
_MAX_VERSIONS = 1024
_MIN_VERSIONS = 8


class BufferHistory:
    """One fragment's buffers in its recent versions. It is in memory only, so a new leader starts without any."""

    def __init__(self) -> None:
        self._values: dict[int, Float32] = {}

    def restate(
        self,
        fragment: Fragment,
        version: int,
        theta: Float32,
        deltas: Sequence[Update],
        weights: Sequence[float],
        pushed_on: Sequence[int | None],
    ) -> dict[int, Update]:
        """Remember `theta`, and return replacements by position. `pushed_on` has each base, or None for an answer."""
        tail = slice(fragment.weights, fragment.copied.start)
        now = theta[tail].copy()
        if not now.size:
            return {}
        kept = min(_MAX_VERSIONS, max(_MIN_VERSIONS, _MAX_BYTES // now.nbytes))
        self._values = {n: old for n, old in self._values.items() if version - kept < n < version} | {version: now}
        answers = [at for at, base in enumerate(pushed_on) if base is None and weights[at] > 0]

        def change(at: int, base: int) -> Float32:
            if answers:  # They are newer, and an average with the pushed values would hold them back.
                fresh = np.array([deltas[answer][tail] for answer in answers], np.float64)
                return np.asarray(np.average(fresh, 0, [weights[answer] for answer in answers]), np.float32)
            if base in self._values:
                return _towards(now, self._values[base], deltas[at][tail])
            return np.zeros_like(now)

        return {
            at: with_tail(deltas[at], np.concatenate([change(at, base), deltas[at][fragment.copied]]))
            for at, base in enumerate(pushed_on)
            if base is not None
        }


def _towards(now: Float32, base: Float32, delta: Float32) -> Float32:
    """Return the Δ from `now` to the worker's values, except where the global ones have already passed them."""
    with np.errstate(over="ignore"):
        theirs = base - delta
        change = now - theirs
    passed = (np.minimum(base, now) <= theirs) & (theirs <= np.maximum(base, now))
    return np.where(passed | ~np.isfinite(change), np.float32(0), change)
