"""Linear-time forms of the spectral rules, for matrices whose full decomposition would delay every round.

One step of subspace iteration finds the `RANK` strongest directions, which get individual gains. All other directions
share one gain. Updates have a few dominant singular values, so this captures most of a rule's effect.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple

import numpy as np

from anabranch.merge._blocks import BLOCK, Float32
from anabranch.merge.spectrum import CHECKED, MAX_GAIN, MAX_NORM, MIN_NORM, Spectral, Terms, damp, one_thread

EXACT_UP_TO = 256  # shorter side of the largest matrix that is decomposed fully
RANK = 16


class _Strongest(NamedTuple):
    """The strongest directions of a matrix with norm one, in ascending order."""

    squares: Float32  # [RANK], squared singular values
    left: Float32  # [RANK, rows], unit vectors
    right: Float32  # [RANK, columns], scaled by the singular values
    side: int  # the number of all singular values


_Gains = tuple[Float32, float]  # for each of the strongest directions, and for all others


def _lift(top: _Strongest, terms: Terms) -> _Gains:
    """Raise the weak directions to the root mean square on average, and a strong one only as far as keeps the
    spectrum in order. As in the exact rule, contested directions are damped and the norm grows by less than √2."""
    common = float(max(1 - top.squares.sum() + RANK * top.squares[0], MAX_GAIN**-2) ** -0.5)
    gains = np.maximum(common * np.sqrt(top.squares[0] / top.squares), 1)
    to_rms = np.maximum(top.squares * top.side, MAX_GAIN**-2) ** np.float32(-0.5)
    damp(gains, to_rms, top.left[-CHECKED:].copy(), top.right[-CHECKED:], terms)
    return gains, common


def _flatten(top: _Strongest, terms: Terms) -> _Gains:
    """Lower the strongest directions to the root mean square of the others, and restore the norm."""
    rest = max(1 - float(top.squares.sum()), 0.0)
    lowered = np.minimum(top.squares, max(rest / (top.side - RANK), MAX_GAIN**-2 / RANK))
    common = (rest + float(lowered.sum())) ** -0.5
    return common * np.sqrt(lowered / top.squares), common


def _apply(exact: Spectral, rule: Callable[[_Strongest, Terms], _Gains], matrix: Float32, terms: Terms) -> None:
    if min(matrix.shape) <= EXACT_UP_TO:
        exact(matrix, terms)
        return
    one_thread()
    with np.errstate(over="ignore", under="ignore"):
        row_squares = np.einsum("ij,ij->i", matrix, matrix)
    norm = math.sqrt(row_squares.sum(dtype=np.float64))
    if not MIN_NORM < norm < MAX_NORM:
        return
    largest_rows = matrix[np.argsort(row_squares, kind="stable")[-RANK:]] / norm
    basis = np.linalg.qr(matrix @ largest_rows.T)[0]  # [rows, RANK]
    projected = basis.T @ matrix / norm  # [RANK, columns]
    squares, vectors = np.linalg.eigh(projected @ projected.T)
    top = _Strongest(np.maximum(squares, 1e-12), (basis @ vectors).T, vectors.T @ projected, min(matrix.shape))
    gains, common = rule(top, terms)
    correction = top.left.T * ((gains - common) * norm)
    height = -(-BLOCK // matrix.shape[1])
    for row in range(0, len(matrix), height):
        block = matrix[row : row + height]
        block *= common
        block += correction[row : row + height] @ top.right


def truncated(exact: Mapping[str, Spectral]) -> dict[str, Spectral]:
    """Return rules that use these `exact` ones only for small matrices."""
    return {name: partial(_apply, exact[name], rule) for name, rule in (("lift", _lift), ("orthogonal", _flatten))}
