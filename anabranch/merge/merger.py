"""Validation of updates, and the merge and outer step of one fragment."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from anabranch.errors import UnusablePayload
from anabranch.merge import copied_buffers
from anabranch.merge._blocks import Float32, MapBlocks, spans, sum_squares
from anabranch.merge.average import MergeRules, merge_fragment
from anabranch.merge.fragments import Fragment
from anabranch.merge.outer import OuterOptimizer
from anabranch.merge.packed import Update, briefly


def norm(flat: Update, start: int = 0, stop: int | None = None) -> float:
    """Euclidean norm of a range of a vector; the same bits every time.

    Relative error below 2e-6, typically 1e-8 (see `_blocks.sum_squares`), no overflow; inf or NaN exactly
    if a value is.
    """
    blocks = spans(start, flat.size if stop is None else stop)
    return math.sqrt(sum(sum_squares(briefly(flat, low, high)) for low, high in blocks))


def inspect(fragment: Fragment, flat: Update, *, max_norm: float | None) -> tuple[float, ...]:
    """Validate an update (float32 [fragment.size]) in one pass, and return the norm of each tensor.

    Raise UnusablePayload for a wrong shape or dtype, non-finite values, or a total norm above `max_norm`. The total
    excludes buffers, because variances and counters can have any magnitude.
    """
    if flat.dtype != np.float32 or flat.shape != (fragment.size,):
        raise UnusablePayload(
            f"payload has dtype {flat.dtype} and shape {flat.shape}, expected float32 and ({fragment.size},)"
        )
    norms = tuple(norm(flat, start, stop) for _, start, stop in fragment.segments)
    for (tensor, _, _), own in zip(fragment.segments, norms, strict=True):
        if not math.isfinite(own):
            raise UnusablePayload(f"tensor {tensor.name!r} has non-finite values")
    whole = total_norm(fragment, norms)
    if max_norm is not None and whole > max_norm:
        raise UnusablePayload(f"norm {whole:.6g} exceeds the limit {max_norm:g} (limits.max_delta_norm)")
    return norms


def total_norm(fragment: Fragment, norms: Sequence[float]) -> float:
    """Combine per-tensor norms, excluding buffers."""
    return math.hypot(*norms[: len(norms) - len(fragment.buffers)])


@dataclass(frozen=True)
class Merger:
    """Merges the workers' outer gradients by `rules`, and applies the result with the `outer` optimizer."""

    rules: MergeRules
    outer: OuterOptimizer

    def advance(
        self,
        fragment: Fragment,
        theta: Float32,
        momentum: Float32 | None,
        deltas: Sequence[Update],
        weights: Sequence[float],
        *,
        norms: Sequence[Sequence[float]] | None = None,
        bounded: Sequence[bool] = (),
        map_blocks: MapBlocks = map,
    ) -> tuple[Float32, Float32 | None] | str:
        """Return the next Θ and momentum, or the reason for failure. `merge_fragment` describes the arguments.
        Without deltas both are unchanged, which republishes a version (`core/rounds/closing.py`)."""
        if not deltas:
            return theta, momentum
        step = self.outer.begin(theta, momentum, fragment.weights)
        merged = merge_fragment(
            fragment,
            deltas,
            weights,
            self.rules,
            norms=norms,
            bounded=bounded,
            theta=theta,
            finish=step,
            map_blocks=map_blocks,
        )
        if merged is None:
            return "nothing to merge: all weights are zero"
        if not step.finite:
            return "the outer step overflowed float32: the weights are unchanged"
        merged[fragment.copied] = copied_buffers.next_values(fragment, theta, deltas, weights)
        return merged, step.momentum
