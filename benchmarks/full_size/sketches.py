"""Reduces a model's predictions to a few kilobytes, which keep its distance from other models.

This is a count sketch (Charikar, Chen and Farach-Colton, 2002). Each prediction is added to a random bucket with a
random sign. The relative error of a squared distance has a standard deviation of at most sqrt(2 / BUCKETS), or 3 %.
"""

from __future__ import annotations

import base64

import numpy as np
import torch

BUCKETS = 2048
_DTYPE = "<f2"


def encode(predictions: torch.Tensor) -> str:
    """Return the sketch of a matrix of predictions, as text."""
    random = np.random.RandomState(0)  # NumPy never changes this generator, so old sketches stay comparable.
    buckets = random.randint(BUCKETS, size=predictions.numel())
    signs = 2 * random.randint(2, size=predictions.numel()) - 1
    sums = np.bincount(buckets, signs * predictions.flatten().numpy(), minlength=BUCKETS)
    scaled = sums / np.sqrt(len(predictions))  # The distance is a mean over the rows.
    return base64.b64encode(scaled.astype(_DTYPE).tobytes()).decode()


def decode(sketch: str) -> torch.Tensor:
    """Return a single row that stands for the predictions in a comparison."""
    values = np.frombuffer(base64.b64decode(sketch), _DTYPE)
    return torch.tensor(values, dtype=torch.float32).unsqueeze(0)
