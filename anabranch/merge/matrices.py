"""Which parts of a tensor's update the spectral rules (`lift`, `orthogonal`) treat as a matrix.

Both rules enlarge the weak directions of a matrix. That is right only where the rows are trained together, and wrong
where a row is weak because its expert, token or class was hardly trained.

| tensor | matrices |
| --- | --- |
| vector | none |
| linear layer, classifier head | one |
| convolution | one, [output channels, rest] |
| depthwise convolution | none: its filters act on different inputs |
| stacked experts | one per expert |

Within a matrix, untrained rows keep their update: those far smaller than the rest, and those that only weight decay
has changed. Embeddings have a rule of their own (`MergeRules.rule`).
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from anabranch.merge._blocks import Float32
from anabranch.merge.fragments import TensorSpec
from anabranch.merge.packed import Update
from anabranch.merge.spectrum import Spectral

STACKED_FROM = 16  # smallest side of the matrices in a 3-D tensor; kernels of 1-D convolutions are usually shorter
QUIET = 0.05  # Rows below this fraction of the RMS row norm count as untrained.
DECAYED = 0.95  # cosine between a row's update and its weights; pure decay gives 0.99 after int4 quantization


def matrix_shape(tensor: TensorSpec) -> tuple[int, int, int] | None:
    """Return (matrices, rows, columns), or None if the tensor holds no matrix."""
    shape = tensor.shape
    if len(shape) < 2 or (len(shape) > 2 and shape[1] == 1):
        return None
    if len(shape) == 3 and ("expert" in tensor.name or min(shape[1:]) >= STACKED_FROM):
        return shape[0], shape[1], shape[2]
    return 1, shape[0], math.prod(shape[1:])


def transform(
    tensor: TensorSpec,
    update: Float32,
    theta: Float32 | None,
    terms: Sequence[tuple[float, Update]],
    start: int,
    rule: Spectral,
) -> None:
    """Apply `rule` in place to the trained rows of each matrix.

    All arrays are flat, and `theta` holds the weights. The tensor begins at `start` in the updates of `terms`.
    """
    shape = matrix_shape(tensor)
    if shape is None:
        return
    for index, matrix in enumerate(update.reshape(shape)):
        trained = _trained_rows(matrix, None if theta is None else theta.reshape(shape)[index])
        rows = slice(None) if trained.all() else trained  # a slice makes no copies
        chosen = matrix[rows]
        span = slice(start + index * matrix.size, start + (index + 1) * matrix.size)
        rule(chosen, ((coefficient, term[span].reshape(matrix.shape)[rows]) for coefficient, term in terms))
        matrix[rows] = chosen


def _trained_rows(update: Float32, theta: Float32 | None) -> NDArray[np.bool_]:
    with np.errstate(all="ignore"):
        squares = np.einsum("ij,ij->i", update, update)
        trained: NDArray[np.bool_] = squares > QUIET**2 * squares.mean()
        if theta is not None:
            norms = np.sqrt(squares) * np.sqrt(np.einsum("ij,ij->i", theta, theta))
            trained &= np.einsum("ij,ij->i", update, theta) <= DECAYED * norms
    return trained
