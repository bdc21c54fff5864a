"""The spectral merge rules, which change the singular values of an update and keep its singular vectors.

`flatten` uses the quintic Newton-Schulz iteration X ← a·X + (b·G + c·G²)·X, G = X·Xᵀ (Jordan et al. 2024,
kellerjordan.github.io/posts/muon). Its coefficients are used by `workers/muon.py`, too.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache
from importlib import import_module

import numpy as np
from threadpoolctl import threadpool_limits

from anabranch.merge._blocks import Float32, Float64

A = 3.4445
B = -4.7750
C = 2.0315
"""Steepest at zero; singular values end between 0.7 and 1.2."""

ITERATIONS = 4
"""Iterations of `flatten`. Measured on up to 768 rows: a hundredth of the largest singular value ends at three
quarters of their root mean square or more. Muon's begin further away, from the Frobenius norm, and take five."""

MAX_GAIN = 30.0
"""The largest factor by which `lift` raises a singular value."""

CHECKED = 4  # strongest directions in which `lift` looks for conflicts between workers
CONTESTED = 0.3  # singular value of a direction in which the workers cancel, relative to the root mean square

Terms = Iterable[tuple[float, Float32]]
"""Coefficient and update of each worker. The merged update is proportional to their sum."""

Spectral = Callable[[Float32, Terms], None]

# Float32 can hold the squares of the norms between these.
MIN_NORM = 2.0**-60
MAX_NORM = 2.0**60


def flatten(matrix: Float32) -> None:
    """Make the singular values of `matrix` [rows, columns] alike, in place; directions and Frobenius norm stay.

    Zero rows and columns stay zero; a matrix of zeros, or of numbers that float32 cannot square, stays as it is.
    """
    scaled = _near_one(matrix)
    if scaled is None:
        return
    near_one, norm = scaled
    if matrix.shape[0] <= matrix.shape[1]:
        matrix[:] = _orthogonal(near_one)
    else:
        matrix[:] = _orthogonal(near_one.T).T
    matrix *= np.float32(norm / np.linalg.norm(matrix))


def float32_eigh(symmetric: Float32) -> tuple[Float32, Float32]:
    """Like `np.linalg.eigh`, which computes in float64 and takes twice as long. NumPy offers float32 only privately.

    The matrix has float32's rounding errors already, and `MAX_GAIN` limits the effect of its smallest eigenvalues.
    """
    with suppress(ImportError, AttributeError, TypeError), np.errstate(all="ignore"):
        values, vectors = import_module("numpy.linalg._umath_linalg").eigh_lo(symmetric, signature="f->ff")
        if np.isfinite(values).all():  # Otherwise LAPACK has not converged.
            return values, vectors
    return np.linalg.eigh(symmetric)


def lift(matrix: Float32, terms: Terms = ()) -> None:
    """Raise the weak singular values of `matrix` to the root mean square of all, in place.

    A strong singular value is lowered only if workers pull against each other in its direction. With different data
    at each site such directions overshoot, and the model would oscillate between the sites.

    The Frobenius norm grows by less than √2. Matrices that `flatten` leaves unchanged stay unchanged here too.
    """
    if matrix.shape[0] > matrix.shape[1]:
        matrix = matrix.T
        terms = ((coefficient, update.T) for coefficient, update in terms)
    scaled = _near_one(matrix)
    if scaled is None:
        return
    near_one = scaled[0]
    squares, vectors = float32_eigh(near_one @ near_one.T)  # in ascending order
    to_rms = np.maximum(squares / squares.mean(), MAX_GAIN**-2) ** -0.5
    gains = np.maximum(to_rms, 1)
    left = vectors[:, -CHECKED:].T.copy()
    damp(gains, to_rms, left, left @ near_one, terms)
    matrix[:] = ((vectors * gains) @ vectors.T) @ matrix


def damp(gains: Float32, to_rms: Float32, left: Float32, right: Float32, terms: Terms) -> None:
    """Lower the gains of the strongest directions as far as the workers disagree about them."""
    kept = _consensus(left, right, terms) ** 4
    gains[-CHECKED:] = kept * gains[-CHECKED:] + (1 - kept) * CONTESTED * to_rms[-CHECKED:]


def _consensus(left: Float32, right: Float32, terms: Terms) -> Float64:
    """Return Σ p / Σ |p| for each singular vector in `left`, where p is a worker's component in that direction."""
    net = np.zeros(len(left))
    gross = np.zeros(len(left))
    with np.errstate(all="ignore"):
        for coefficient, update in terms:
            component = coefficient * np.einsum("ij,ij->i", left @ update, right).astype(np.float64)
            net = net + component
            gross = gross + np.abs(component)
        return np.nan_to_num(net / gross, nan=1.0)


SPECTRAL: dict[str, Spectral] = {"lift": lift, "orthogonal": lambda matrix, terms: flatten(matrix)}


def _near_one(matrix: Float32) -> tuple[Float32, np.float32] | None:
    """Return a copy scaled to a norm near one, whose fourth powers fit float32, and the original norm."""
    one_thread()
    with np.errstate(over="ignore", under="ignore"):
        norm = np.float32(np.linalg.norm(matrix))
    if MIN_NORM < norm < MAX_NORM:
        return (matrix * np.float32(2.0 ** -math.frexp(norm)[1]), norm)
    return None


def _orthogonal(x: Float32) -> Float32:
    """[rows, columns], rows ≤ columns, of a norm near one.

    Computed in [rows, rows]: G' = P·G·P with P = a·I + b·G + c·G².
    """
    gram = x @ x.T
    largest = np.linalg.norm(gram)  # at least the square of the largest singular value; near it where few are large
    gram /= largest
    q: Float32 | None = None
    for left in reversed(range(ITERATIONS)):
        p = np.float32(C) * (gram @ gram.T) + np.float32(B) * gram
        p.flat[:: len(p) + 1] += np.float32(A)
        q = p if q is None else p @ q
        if left:
            gram = p @ gram @ p
    assert q is not None
    q /= np.sqrt(largest)
    return q @ x


@cache
def one_thread() -> None:
    """Limit numpy's BLAS to one thread in this process, because results depend on the thread count."""
    threadpool_limits(1, user_api="blas")
