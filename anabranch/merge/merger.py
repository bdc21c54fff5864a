"""From one version of a fragment to the next: what may enter a merge, and the outer step."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from anabranch.errors import UnusablePayload
from anabranch.merge._blocks import Float32, MapBlocks, spans, sum_squares
from anabranch.merge.average import MergeRules, merge_fragment
from anabranch.merge.fragments import Fragment
from anabranch.merge.outer import OuterOptimizer


def norm(flat: Float32) -> float:
    """Euclidean norm of a flat float32 vector, in its own unit; the same bits every time.

    Relative error below 2e-6, typically 1e-8 (see `_blocks.sum_squares`), no overflow; inf or NaN exactly
    if a value is.
    """
    return math.sqrt(sum(sum_squares(flat[low:high]) for low, high in spans(0, flat.size)))


def inspect(fragment: Fragment, flat: Float32, *, max_norm: float | None) -> tuple[float, ...]:
    """The norm of each tensor in a contribution to `fragment`, flat float32 [fragment.size]: what merging needs.

    Raises UnusablePayload for another length or dtype, for non-finite values (names the first tensor that has
    them), and for one of the whole above `max_norm` (None: no limit). Buffers do not count in that: of a variance or
    a counter no size is odd. One pass over a payload that is fine.
    """
    if flat.dtype != np.float32 or flat.shape != (fragment.size,):
        raise UnusablePayload(
            f"payload has dtype {flat.dtype} and shape {flat.shape}, expected float32 and ({fragment.size},)"
        )
    norms = tuple(norm(flat[start:stop]) for _, start, stop in fragment.segments)
    for (tensor, _, _), own in zip(fragment.segments, norms, strict=True):
        if not math.isfinite(own):
            raise UnusablePayload(f"tensor {tensor.name!r} has non-finite values")
    whole = length(fragment, norms)
    if max_norm is not None and whole > max_norm:
        raise UnusablePayload(f"norm {whole:.6g} exceeds the limit {max_norm:g} (limits.max_delta_norm)")
    return norms


def length(fragment: Fragment, norms: Sequence[float]) -> float:
    """The norm of a whole contribution, by those of its tensors, without buffers."""
    return math.hypot(*norms[: len(norms) - len(fragment.buffers)])


@dataclass(frozen=True)
class Merger:
    """A run's way of merging."""

    rules: MergeRules
    outer: OuterOptimizer

    def advance(
        self,
        fragment: Fragment,
        theta: Float32,
        momentum: Float32 | None,
        deltas: Sequence[Float32],
        weights: Sequence[float],
        *,
        norms: Sequence[Sequence[float]] | None = None,
        bounded: Sequence[bool] = (),
        map_blocks: MapBlocks = map,
    ) -> tuple[Float32, Float32 | None] | str:
        """The next Θ and momentum, [fragment.size] each, or why there is none. All else as in `merge_fragment`.
        Without contributions they are what they were: a version may be renewed (`core/rounds/closing.py`)."""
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
            return "the outer step left float32's range: Θ stays as it is"
        return merged, step.momentum
