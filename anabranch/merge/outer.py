"""The outer optimizer: SGD with Nesterov momentum on one fragment."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from anabranch.errors import SpecError
from anabranch.merge._blocks import Float32, MapBlocks, run_blocks, scratch, spans
from anabranch.merge.kernels import kernels_for


@dataclass(frozen=True)
class OuterOptimizer:
    """The outer optimizer, SGD with Nesterov momentum: buf' = μ·buf + g;  Θ' = Θ − lr·(g + μ·buf').

    `lr` > 0 and 0 <= `momentum` < 1, or it raises SpecError. Source: Decoupled DiLoCo (arXiv 2604.21428); the
    gradient is Θ_base − θ, so it is subtracted like any other.
    """

    lr: float
    momentum: float

    def __post_init__(self) -> None:
        if not (math.isfinite(self.lr) and self.lr > 0):
            raise SpecError(f"outer.lr = {self.lr}: must be a finite number above 0; 1 is a good start")
        if not 0 <= self.momentum < 1:
            raise SpecError(f"outer.momentum = {self.momentum}: must be 0 or more and below 1; 0.9 is usual")

    def begin(self, theta: Float32, buf: Float32 | None, weights: int | None = None) -> OuterStep:
        """A step from `theta` with the momentum `buf`, flat float32 [size]; both stay as they are.

        `buf` None means zeros (the first step), bit for bit. The first `weights` elements take the step, all if None.
        Raises ValueError for another dtype or unequal shapes.
        """
        _check(theta, buf)
        new_buf = np.empty_like(theta) if self.momentum else None
        size = theta.size if weights is None else weights
        return OuterStep(np.float32(self.lr), np.float32(self.momentum), theta, buf, new_buf, size)

    def step(
        self,
        theta: Float32,
        buf: Float32 | None,
        gradient: Float32,
        *,
        weights: int | None = None,
        map_blocks: MapBlocks = map,
    ) -> tuple[Float32, Float32 | None]:
        """Return new parameters and momentum for a whole outer gradient. No argument is modified; see `begin`."""
        step = self.begin(theta, buf, weights)
        new_theta = np.empty_like(theta)
        _check(theta, gradient)

        def update(span: tuple[int, int]) -> None:
            part = slice(*span)
            np.copyto(new_theta[part], gradient[part])
            step(span[0], new_theta[part])

        run_blocks(map_blocks, update, [*spans(0, step.weights), *spans(step.weights, theta.size)])
        return new_theta, step.momentum


@dataclass
class OuterStep:
    """Turns the outer gradient into new parameters, in place and block by block.

    Each operation is rounded to float32, in this order, so that a replay has the same bits:

        buf' = (μ · buf) + g
        Θ'   = Θ − (lr · (g + (μ · buf')))

    with μ and lr rounded to float32 first; multiplications by 0 or 1 are skipped. From `weights` on Θ' = Θ − g and
    buf' = 0, because buffers are only averaged.
    """

    lr: np.float32
    mu: np.float32
    theta: Float32
    buf: Float32 | None
    momentum: Float32 | None  # the new one, complete once every block was here
    weights: int
    finite: bool = True  # whether Θ is finite so far, which implies finite momentum

    def __call__(self, start: int, block: Float32) -> None:
        """`block`: the gradient from `start` on, at most `BLOCK` elements, all of them before or behind `weights`."""
        part = slice(start, start + block.size)
        with np.errstate(over="ignore", under="ignore", invalid="ignore"):
            if start >= self.weights:
                if self.momentum is not None:
                    self.momentum[part] = 0.0
            else:
                self._advance(part, block)
        if not kernels_for(self.theta.size).descend(np.ascontiguousarray(self.theta[part]), block):
            self.finite = False

    def _advance(self, part: slice, block: Float32) -> None:
        """Turn the gradient into the update to subtract, in place."""
        if self.momentum is not None:
            speed = self.momentum[part]
            change = scratch(np.float32, block.size)
            if self.buf is None:
                np.add(block, np.float32(0.0), out=speed)  # not a copy: -0.0 + 0.0 is 0.0
            else:
                np.multiply(self.buf[part], self.mu, out=speed)
                np.add(speed, block, out=speed)
            np.multiply(speed, self.mu, out=change)
            np.add(block, change, out=block)
        if self.lr != 1:
            np.multiply(block, self.lr, out=block)


def _check(theta: Float32, other: Float32 | None) -> None:
    for array in (theta, theta if other is None else other):
        if array.dtype != np.float32 or array.ndim != 1 or array.shape != theta.shape:
            raise ValueError(
                f"dtype {array.dtype}, shape {array.shape}: expected flat float32 vectors with the shape of theta, "
                f"{theta.shape}"
            )
