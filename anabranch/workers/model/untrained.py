"""Tells a model with random weights from one of which any part was trained.

Training gives a matrix a few strong directions. For an m × n matrix X of independent values, ‖XᵀX‖² / ‖X‖⁴ lies
close to (m + n + 1) / (m · n), whatever their scale. Strong directions raise that ratio, in the embeddings of a
pretrained model several times over. A matrix of zeros, or an orthogonal one, lies below it.
"""

from __future__ import annotations

import torch

from anabranch.workers.model.fingerprint import is_readable
from anabranch.workers.model.tensors import is_sharded

SAMPLED_LINES = 256  # so many rows and columns of each matrix
MIN_LINES = 16  # The ratio of a narrower matrix is too noisy.
TOLERANCE = 12.0  # divided by the shorter side. That is at least six standard deviations of the ratio.


def is_untrained(model: torch.nn.Module) -> bool:
    """Whether the script trains all of the model, and all of its matrices look random. This waits for the device."""
    parameters = list(model.parameters())
    if not all(one.requires_grad and is_readable(one) and not is_sharded(one) for one in parameters):
        return False
    matrices = [one.detach() for one in parameters if one.ndim == 2 and min(one.shape) >= MIN_LINES]
    return bool(matrices) and all(map(_looks_random, matrices))


def _looks_random(matrix: torch.Tensor) -> bool:
    row_step, column_step = (max(1, length // SAMPLED_LINES) for length in matrix.shape)
    sample = matrix[::row_step, ::column_step].cpu().double()
    rows, columns = sample.shape
    usual = (rows + columns + 1) / (rows * columns) * sample.square().sum() ** 2
    return bool((sample.T @ sample).square().sum() <= (1 + TOLERANCE / min(rows, columns)) * usual)
