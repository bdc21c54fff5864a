"""Compares samples of weights (`fingerprint.py`). It needs no torch, so the host uses it too."""

from __future__ import annotations

import base64
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

_ROUNDING = 2.0**-7  # relative; twice the error of bfloat16
_SMALLEST = 1e-7  # float16 rounds smaller values to zero
_MIN_DISTINCT = 16  # distinct samples for a statement about their distribution
_CORRELATED = 0.95
_RESCALED = 4.0

Values = NDArray[np.float64]


def unequal(ours: Mapping[str, Any], theirs: Mapping[str, Any]) -> Iterator[tuple[str, Values, Values]]:
    """Yield the name and the samples of each tensor that differs by more than rounding."""
    for name in ours:
        try:
            if list(ours[name][0]) != list(theirs[name][0]):
                continue
            pairs = np.stack([np.frombuffer(base64.b64decode(side[name][1]), "<f4") for side in (ours, theirs)])
        except LookupError, TypeError, ValueError:  # Another member wrote them, or has sampled other tensors.
            continue
        a, b = np.unique(pairs[:, np.isfinite(pairs).all(axis=0)].astype(np.float64), axis=1)
        if not np.allclose(a, b, rtol=_ROUNDING, atol=_SMALLEST):
            yield name, a, b


def distance(a: Values, b: Values) -> float:
    return float(np.linalg.norm(a - b) / max(np.linalg.norm(a), np.linalg.norm(b)))


def are_two_draws(a: Values, b: Values) -> bool:
    """Whether an unseeded initialization can explain the difference, as for a new head or adapter.

    Two draws are uncorrelated and equally spread. Two checkpoints of one model are correlated, and training also
    changes the tensors that begin as constants.
    """
    if a.size < _MIN_DISTINCT:
        return a.size < 2 or (np.ptp(a) > 0) == (np.ptp(b) > 0)
    least, most = sorted([float(a.std()), float(b.std())])
    return most < _RESCALED * least and float(np.corrcoef(a, b)[0, 1]) < _CORRELATED
