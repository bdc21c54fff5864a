"""The whole step from one version of a fragment to the next: merge, outer step, and the difference for workers.

The synchronizer, the replay of an archive and the simulator all call `next_version`, so they compute the same bits.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import numpy as np

from anabranch.merge._blocks import Float32, MapBlocks
from anabranch.merge.fragments import Fragment
from anabranch.merge.merger import Merger
from anabranch.merge.packed import Update
from anabranch.merge.version_parts import QuantizedStep, complete, differ, first_copy, implied_rest, worker_copy


class VersionData(NamedTuple):
    """The weights, outer momentum and broadcast data of one version of a fragment."""

    theta: Float32  # [size]
    momentum: Float32 | None = None  # None: zeros
    worker_weights: memoryview | None = None  # the workers' copy; None: Θ, rounded to bfloat16
    difference: memoryview | None = None  # from the workers' previous copy; None: they fetch the version whole


def next_version(
    merger: Merger,
    fragment: Fragment,
    old: VersionData,
    deltas: Sequence[Update],
    weights: Sequence[float],
    *,
    broadcast: str,
    norms: Sequence[Sequence[float]] | None = None,
    bounded: Sequence[bool] = (),
    last: bool = False,
    averaged: bool = False,
    plain: bool = False,
    orthogonal: bool = False,
    share: float = 1.0,
    map_blocks: MapBlocks = map,
) -> VersionData | str:
    """Return the version after `old`, or the reason why there is none. No argument is changed.

    Args:
        merger: The merge rule and the outer optimizer.
        fragment: The tensors that the flat vectors consist of.
        old: The version on which the workers have trained.
        deltas: The workers' outer gradients, Θ_base − θ. Without any, the same weights are published again.
        weights: The merge weight of each.
        broadcast: The setting `workers.broadcast`. With `"int4"`, the result has a difference for the workers.
        norms: See `merge_fragment`.
        bounded: See `merge_fragment`.
        last: Whether to round the version, so that workers can compute its second half without a download.
        averaged: See `MergeRules`.
        plain: See `MergeRules.for_job`.
        orthogonal: See `MergeRules.for_job`.
        share: A factor above 0 for the outer learning rate, which does not apply to buffers.
        map_blocks: Maps a function over blocks of elements, possibly in several threads.
    """
    if averaged or plain:
        merger = replace(merger, rules=merger.rules.for_job(averaged=averaged, plain=plain, orthogonal=orthogonal))
    merger = replace(merger, outer=replace(merger.outer, lr=share * merger.outer.lr))
    advance = partial(
        merger.advance,
        fragment,
        old.theta,
        old.momentum,
        deltas,
        weights,
        norms=norms,
        bounded=bounded,
        map_blocks=map_blocks,
    )
    advanced = advance()
    if broadcast == "int4" and not isinstance(advanced, str):
        theta, momentum = advanced
        held = old.worker_weights or first_copy(fragment, old.theta)
        before = worker_copy(old.theta, held, fragment.exact, map_blocks=map_blocks)
        step = differ(before, theta, fragment.exact, in_place=bool(deltas), map_blocks=map_blocks)
        if step is not None:
            theta = _rounded(step, fragment) if last and fragment.base == "bf16" else step.theta
            return VersionData(theta, momentum, step.worker_weights, step.difference)
        advanced = advance()  # The difference overflowed, and has overwritten Θ.
    if isinstance(advanced, str):
        return advanced
    theta, momentum = advanced
    return VersionData(theta, momentum, first_copy(fragment, theta))


def _rounded(step: QuantizedStep, fragment: Fragment) -> Float32:
    rest = implied_rest(step.worker_weights, step.difference, fragment.size, fragment.exact)
    theta = complete(step.worker_weights, rest, fragment.size, fragment.exact)
    theta.flags.writeable = False
    if np.isfinite(theta).all():
        return theta
    return step.theta
