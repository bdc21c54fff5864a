"""The rule `lift` for many thin matrices at once, as LoRA has them.

One such matrix takes less time than the interpreter needs for the dozens of small operations on its spectrum, and
threads then wait for each other. Here those operations run on a stack of matrices. The result equals that of
`spectrum.lift` up to rounding.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from anabranch.merge._blocks import BLOCK, Float32, Float64
from anabranch.merge.fragments import TensorSpec
from anabranch.merge.matrices import DECAYED, QUIET
from anabranch.merge.packed import Update, briefly
from anabranch.merge.spectrum import CHECKED, CONTESTED, MAX_GAIN, float32_eigh, one_thread

THIN = 64  # the longest short side
STACK = 4 * BLOCK  # elements that are handled together
# Between these sums of squares, float32 needs no rescaling.
_MIN_SQUARES = 2.0**-60
_MAX_SQUARES = 2.0**60


class Matrix(NamedTuple):
    """One thin matrix of a batched merge: its offset in the fragment, and the weights of its updates."""

    start: int  # in the fragment
    coefficients: Sequence[float]  # of the workers' updates; none for a single update


def is_thin(tensor: TensorSpec) -> bool:
    shape = tensor.shape
    return len(shape) == 2 and CHECKED <= min(shape) <= THIN and max(shape) >= 2 * min(shape)


@np.errstate(all="ignore")
def lift_stack(
    shape: tuple[int, ...],
    matrices: Sequence[Matrix],
    merged: Float32,
    theta: Float32 | None,
    deltas: Sequence[Update],
) -> list[bool]:
    """Lift matrices of one shape within `merged`, in place. Return for each whether that was done: the general rule
    has to handle extreme values, and untrained rows that change the number of singular values."""
    one_thread()
    spans = [slice(matrix.start, matrix.start + shape[0] * shape[1]) for matrix in matrices]
    stack = np.concatenate([merged[span] for span in spans]).reshape(-1, *shape)
    is_tall = shape[0] > shape[1]
    trained = _trained_rows(stack, None if theta is None else [theta[span].reshape(shape) for span in spans])
    if is_tall and not trained.all():
        stack[~trained] = 0
    wide = stack.swapaxes(-1, -2) if is_tall else stack
    gram = wide @ wide.swapaxes(-1, -2)
    total = np.trace(gram, axis1=1, axis2=2)
    needed_rows = min(shape) + 1 if is_tall else min(shape)
    usable = (trained.sum(axis=1) >= needed_rows) & (total > _MIN_SQUARES) & (total < _MAX_SQUARES)
    gram[~usable] = np.eye(min(shape))
    squares, vectors = float32_eigh(gram)
    to_rms = np.maximum(squares / squares.mean(axis=1, keepdims=True), MAX_GAIN**-2) ** -0.5
    gains = np.maximum(to_rms, 1)
    if matrices[0].coefficients:
        kept = _consensus(stack, vectors[:, :, -CHECKED:], matrices, spans, deltas) ** 4
        gains[:, -CHECKED:] = kept * gains[:, -CHECKED:] + (1 - kept) * CONTESTED * to_rms[:, -CHECKED:]
    changes = (vectors * gains[:, None, :]) @ vectors.swapaxes(-1, -2)
    for number in np.flatnonzero(usable):
        target = merged[spans[number]].reshape(shape)
        untrained = np.flatnonzero(~trained[number])
        before = target[untrained]
        np.matmul(*((stack[number], changes[number]) if is_tall else (changes[number], stack[number])), out=target)
        target[untrained] = before
    return [bool(flag) for flag in usable]


def _trained_rows(stack: Float32, theta: Sequence[Float32] | None) -> NDArray[np.bool_]:
    """Mark the rows of each matrix that were trained, by the rule of `matrices.py`."""
    squares = _row_products(stack, stack)
    trained: NDArray[np.bool_] = squares > QUIET**2 * squares.mean(axis=1, keepdims=True)
    if theta is not None:
        along, own = (np.array(list(map(_row_products, other, theta, strict=True))) for other in (stack, theta))
        trained &= along <= DECAYED * np.sqrt(squares) * np.sqrt(own)
    return trained


def _row_products(first: Float32, second: Float32) -> Float32:
    is_long = first.shape[-1] > THIN  # BLAS is faster, except for short rows.
    products: Float32 = np.vecdot(first, second) if is_long else np.einsum("...j,...j->...", first, second)
    return products


def _consensus(
    stack: Float32, strongest: Float32, matrices: Sequence[Matrix], spans: Sequence[slice], deltas: Sequence[Update]
) -> Float64:
    """As in `spectrum.py`. `strongest` [matrices, thin side, CHECKED] has the singular vectors of the thin side."""
    shape = stack.shape[1:]
    thin = strongest.swapaxes(-1, -2).copy()
    is_tall = shape[0] > shape[1]
    long = (
        (stack @ strongest.copy()).swapaxes(-1, -2).copy() if is_tall else thin @ stack
    )  # [matrices, CHECKED, long side]
    projected = np.empty((len(deltas), *thin.shape), np.float32)
    for number, span in enumerate(spans):
        for worker, delta in enumerate(deltas):
            own = briefly(delta, span.start, span.stop).reshape(shape)
            np.matmul(long[number], own if is_tall else own.T, out=projected[worker, number])
    coefficients = np.array([matrix.coefficients for matrix in matrices]).T[:, :, None]
    components = coefficients * (projected * thin).sum(axis=3)  # [workers, matrices, CHECKED]
    consensus: Float64 = np.nan_to_num(components.sum(axis=0) / np.abs(components).sum(axis=0), nan=1.0)
    return consensus
