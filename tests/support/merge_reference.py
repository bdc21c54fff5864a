"""The formulas again, in float64 and as plainly as they can be written, sharing no code with the package."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

Vector = NDArray[np.float64]


def norm(delta: NDArray[np.float32]) -> float:
    return float(np.sqrt((delta.astype(np.float64) ** 2).sum()))


def median(norms: Sequence[float], weights: Sequence[float]) -> float:
    """Half of the weight above zero is on either side of it; between two, their mean, the longer cut to four times
    the shorter."""
    pairs = [(length, weight) for length, weight in zip(norms, weights, strict=True) if length > 0]
    half = sum(weight for _, weight in pairs) / 2
    low = [n for n, _ in pairs if sum(w for length, w in pairs if length <= n) >= half * (1 - 1e-9)]
    high = [n for n, _ in pairs if sum(w for length, w in pairs if length >= n) >= half * (1 - 1e-9)]
    return (min(low) + min(max(high), 4 * min(low))) / 2 if pairs else 0.0


def average(deltas: Sequence[NDArray[np.float32]], weights: Sequence[float]) -> Vector:
    """Σ w d / Σ w, no d longer than four medians."""
    most = 4 * median([norm(delta) for delta in deltas], weights)
    total = np.zeros(deltas[0].shape, np.float64)
    for delta, weight in zip(deltas, weights, strict=True):
        length = norm(delta)
        total += weight * delta.astype(np.float64) * (min(length, most) / length if length else 1.0)
    return total / sum(weights)


def radial(deltas: Sequence[NDArray[np.float32]], weights: Sequence[float]) -> Vector:
    """The median length, in the direction Σ w φ(d); the average where the directions cancel."""
    norms = [norm(delta) for delta in deltas]
    direction = np.zeros(deltas[0].shape, np.float64)
    for delta, weight, own in zip(deltas, weights, norms, strict=True):
        if own > 0:
            direction += weight * delta.astype(np.float64) / own
    length = float(np.sqrt((direction**2).sum()))
    if length <= 1e-6 * sum(weights):
        return average(deltas, weights)
    moving = sum(weight for weight, length in zip(weights, norms, strict=True) if length > 0) / sum(weights)
    return direction * (moving * median(norms, weights) / length)


def orthogonal(deltas: Sequence[NDArray[np.float32]], weights: Sequence[float], shape: tuple[int, int]) -> Vector:
    """The radial average with all singular values alike, and its norm."""
    mean = radial(deltas, weights)
    left, _, right = np.linalg.svd(mean.reshape(shape), full_matrices=False)
    made: Vector = (left @ right).ravel()
    return made * float(np.linalg.norm(mean) / np.linalg.norm(made))


class Nesterov:
    """SGD with Nesterov momentum on a list of floats."""

    def __init__(self, theta: Sequence[float], lr: float, momentum: float) -> None:
        self.theta = [float(value) for value in theta]
        self.buf = [0.0] * len(self.theta)
        self.lr = lr
        self.momentum = momentum

    def step(self, gradient: Sequence[float]) -> None:
        """One step, in place."""
        for i, g in enumerate(gradient):
            self.buf[i] = self.momentum * self.buf[i] + g
            self.theta[i] -= self.lr * (g + self.momentum * self.buf[i])
