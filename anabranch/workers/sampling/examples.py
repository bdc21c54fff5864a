"""Digests of a few examples, in the form that every release stores with its job."""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

DEEPEST = 4  # levels of nesting within an example
FLOATS = 256  # tensors and numbers of the sampled examples that are compared


def digest(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()


def leaves(value: Any, depth: int = DEEPEST) -> Iterator[Any]:
    """Yield the values within an example or a batch, in an order that does not depend on the machine."""
    if not isinstance(value, Mapping | list | tuple):
        yield value
    elif depth:
        if isinstance(value, Mapping):
            value = [value[key] for key in sorted(value, key=str)]
        for part in value:
            yield from leaves(part, depth - 1)


def _is_float(value: Any) -> bool:
    if isinstance(value, np.ndarray | np.generic):
        return value.dtype.kind == "f"
    if isinstance(value, torch.Tensor):
        return value.is_floating_point()
    return isinstance(value, float)


def exact_values(example: Any) -> list[Any]:
    """List an example's integers and text, without local paths."""
    found = []
    for value in leaves(example):
        if isinstance(value, torch.Tensor | np.ndarray | np.generic):
            if not _is_float(value) and (isinstance(value, torch.Tensor) or value.dtype.kind in "iub"):
                found.append(value.reshape(-1)[:4096].tolist())
        elif isinstance(value, int) or (isinstance(value, str) and not {"/", "\\"} & set(value)):
            found.append(value)
    return found


def float_summary(examples: Sequence[Any]) -> list[list[float]]:
    """Return the mean and the mean magnitude of each floating-point value in these examples."""
    summary = []
    for value in [value for example in examples for value in leaves(example) if _is_float(value)][:FLOATS]:
        if isinstance(value, torch.Tensor):
            tensor = value.detach().cpu()
        else:
            tensor = torch.from_numpy(np.array(value, float))
        finite = tensor.double().nan_to_num(0, 0, 0)
        summary.append([float(finite.mean()), float(finite.abs().mean())] if finite.numel() else [0.0, 0.0])
    return summary


class BatchSample(NamedTuple):
    """Describes a batch by a digest of its `exact_values`, and by its `float_summary`. Both wait for its device."""

    exact: str
    floats: list[list[float]]

    @classmethod
    def of(cls, batch: Any) -> BatchSample:
        try:
            return cls(digest(exact_values(batch)), float_summary([batch]))
        except RuntimeError, TypeError:  # Sparse, nested and complex tensors lack some of these operations.
            return cls("", [])


def row_digest(example: Any) -> int:
    """Hash all of an example's values. Its floats may give another result on another kind of machine."""
    checksum = 0
    for value in leaves(example):
        if isinstance(value, torch.Tensor):
            value = (value.float() if value.dtype == torch.bfloat16 else value).numpy(force=True)
        is_array = isinstance(value, np.ndarray)
        checksum = zlib.crc32(value.tobytes() if is_array else repr(value).encode(errors="replace"), checksum)
    return checksum
