"""Measures how far a worker's gradients on different examples agree, from a small sample of their elements.

A gradient is the true gradient plus noise, and the noise of different examples is independent. The cosine between
the gradients of two nearby steps is therefore the true gradient's share of their squared norm. The true gradient may
oscillate, so the largest magnitude over several lags counts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from statistics import harmonic_mean

import numpy as np
import torch
from numpy.typing import NDArray

from anabranch.engines.optimizer.transient_signal import TransientSignal
from anabranch.workers.model.devices import deferred_download, upload

SAMPLED_TENSORS = 24
SAMPLED_ELEMENTS = 256  # of each of those tensors
LAGS = 3  # A step's gradient is compared with those of so many earlier steps.
WINDOW = 16  # steps whose samples are evaluated together. The first windows are shorter.
UNSETTLED_STEPS = 64  # in which the noise changes quickly
DECAY = 0.95  # of old measurements, per step
AGREEMENT_BOUNDS = 1e-3, 1 - 1e-6  # Between these, the scale is positive and finite.


class GradientNoise:
    """Estimates the gradient noise scale from samples of gradients, without waiting for a device's current step.

    Attributes:
        scale: The number of items whose mean gradient is half noise (McCandlish et al. 2018). 0 until it is known.
        mean_items: The usual size of the steps that were measured lately.
        transient: If it is set, it gets the samples too.
        rest_steps: So many steps go unobserved after each window, once the training's first changes are over.
    """

    def __init__(self) -> None:
        self.scale = 0.0
        self._weighted_scale = 0.0
        self.mean_items = 0.0
        self.transient: TransientSignal | None = None
        self.rest_steps = 0
        self._steps = 0
        self._resumes_at = 0
        self._window = 2
        self._sampled: list[tuple[torch.Tensor, torch.Tensor]] = []  # parameters, and positions in their gradients
        self._uploading: list[torch.Tensor] = []  # The device reads them later, so they are kept until a wait.
        self._samples: list[torch.Tensor] = []
        self._items: list[int] = []
        self._pending_window: tuple[Callable[[], object], list[torch.Tensor], float] | None = None
        self._cosines = np.zeros(LAGS)
        self._products = np.zeros(LAGS)  # like the cosines, but each weighted by its gradients' lengths
        self._counts = np.zeros(LAGS)
        self._sizes = 0.0

    @property
    def full_scale(self) -> float:
        """Like `scale`, but unequal lengths of the gradients count as noise too, as they do in Adam's divisor."""
        return max(self.scale, self._weighted_scale)

    @torch.no_grad()
    def observe(self, parameters: Iterable[torch.Tensor], items: int) -> None:
        """Sample the gradients of a step with so many items."""
        if self._pending_window is not None:
            await_copies, samples, size = self._pending_window
            self._pending_window = None
            await_copies()
            self._uploading.clear()
            self._measure(torch.stack(samples), size)
        self._steps += 1
        if self._steps <= self._resumes_at:
            return
        if not self._samples and not self._has_sampled_gradients():
            self._choose(parameters)
        if not self._sampled:
            return
        sample = torch.stack([_sample(*pair) for pair in self._sampled])
        self._samples.append(sample.to("cpu", non_blocking=True))  # The device may have no room for a whole window.
        self._items.append(items)
        if len(self._samples) == self._window:
            # This download is queued behind the samples' copies, so they are complete when it returns.
            self._pending_window = deferred_download(sample.new_zeros(1)), self._samples, harmonic_mean(self._items)
            self._samples = []
            self._items = []
            self._window = min(WINDOW, 2 * self._window)
            if self._steps >= UNSETTLED_STEPS:
                self._resumes_at = self._steps + self.rest_steps

    def _has_sampled_gradients(self) -> bool:
        return bool(self._sampled) and all(local_gradient(parameter) is not None for parameter, _ in self._sampled)

    def _choose(self, parameters: Iterable[torch.Tensor]) -> None:
        found = [
            (parameter, gradient) for parameter in parameters if (gradient := local_gradient(parameter)) is not None
        ]
        found = [pair for pair in found if pair[1].device == found[0][1].device]
        random = np.random.default_rng(0)
        self._sampled = []
        for index in random.permutation(len(found))[:SAMPLED_TENSORS]:
            parameter, gradient = found[index]
            positions = torch.from_numpy(random.integers(gradient.numel(), size=SAMPLED_ELEMENTS))
            self._uploading.append(positions)
            self._sampled.append((parameter, upload(positions, gradient.device)))

    def _measure(self, samples: torch.Tensor, items: float) -> None:
        values = samples.double().numpy()  # [steps, tensors, elements]
        with np.errstate(all="ignore"):  # Gradients that are zero or have overflowed become NaN.
            directions = values / np.linalg.norm(values, axis=2, keepdims=True)
            cosines = [np.einsum("ste,ste->st", directions[lag:], directions[:-lag]) for lag in range(1, LAGS + 1)]
        if self.transient is not None:
            self.transient.add(directions)
            if self._resumes_at >= self._steps:
                self.transient.interrupt()
        kept = DECAY ** len(values)
        counts = np.array([np.isfinite(cosine).sum() for cosine in cosines])
        if not counts[0]:
            return
        self._cosines = kept * self._cosines + [np.nansum(cosine) for cosine in cosines]
        self._products = kept * self._products + [_weighted_sum(values, lag) for lag in range(1, LAGS + 1)]
        self._counts = kept * self._counts + counts
        self._sizes = kept * self._sizes + counts[0] * items
        self.mean_items = float(self._sizes / self._counts[0])
        self.scale = self._scale_of(self._cosines)
        self._weighted_scale = self._scale_of(self._products)

    def _scale_of(self, sums: NDArray[np.float64]) -> float:
        agreement = np.clip(np.max(np.abs(sums) / np.maximum(self._counts, 1)), *AGREEMENT_BOUNDS)
        return float(self.mean_items * (1 / agreement - 1))


def _weighted_sum(values: NDArray[np.float64], lag: int) -> float:
    """Sum the products of the gradients that are `lag` steps apart, in units of each tensor's mean squared norm."""
    with np.errstate(all="ignore"):
        products = np.einsum("ste,ste->st", values[lag:], values[:-lag])
        squares = np.square(values).sum(axis=2)
        means = (squares[lag:] + squares[:-lag]) / 2
        is_valid = np.isfinite(means) & (means > 0)
        units = np.where(is_valid, means, 0).sum(axis=0) / is_valid.sum(axis=0)
        return float(np.where(is_valid, products / units, 0).sum())


def local_gradient(parameter: torch.Tensor) -> torch.Tensor | None:
    """Return this rank's part of a dense, real gradient."""
    gradient = getattr(parameter.grad, "_local_tensor", parameter.grad)
    if gradient is None or gradient.layout != torch.strided or not gradient.is_floating_point():
        return None
    return gradient if gradient.numel() else None


def _sample(parameter: torch.Tensor, positions: torch.Tensor) -> torch.Tensor:
    gradient = local_gradient(parameter)
    if gradient is None or gradient.device != positions.device:
        return torch.zeros(SAMPLED_ELEMENTS, device=positions.device)
    return gradient.reshape(-1).index_select(0, positions)
