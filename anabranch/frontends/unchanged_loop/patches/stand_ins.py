"""Keeps a loader's last real batch, which the script gets again in place of another worker's batch."""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from typing import Any

import torch
from torch.utils._pytree import tree_map

from anabranch.frontends.unchanged_loop.structures import is_dense, tensors_in, version_of, with_tensors

WATCHED_BATCHES = 2  # A script that reads ahead changes a batch only after it has got the next one.


class StandIn:
    """Keeps a loader's last real batch, and hands out copies of it in place of the other workers' batches.

    A copy has new containers. It shares the tensors' memory, unless the script was seen to write into a batch.

    Attributes:
        failure: Why a batch could not be copied. Neither method raises it.
    """

    def __init__(self) -> None:
        self.failure: Exception | None = None
        self._batch: Any = None
        self._is_written = False
        self._watched: deque[list[tuple[torch.Tensor, int]]] = deque(maxlen=WATCHED_BATCHES)  # with their versions

    @property
    def is_ready(self) -> bool:
        return self._batch is not None and self.failure is None

    def keep(self, batch: Any) -> bool:
        """Return whether the batch can be copied."""
        if batch is None:  # A collator may mark a damaged batch like this, for the script to skip.
            return False
        try:
            self._batch = self._copied(batch)
            self._watched.append([(_version_holder(one), version_of(one)) for one in tensors_in(self._batch)])
        except Exception as error:  # A batch may hold anything.
            self.failure = error.with_traceback(None)
            return False
        return True

    def copy(self) -> Any:
        """The loader may have skipped the real batch, so the script must get something even after a failure."""
        try:
            return self._copied(self._batch)
        except Exception as error:
            self.failure = error.with_traceback(None)
        with suppress(Exception):
            return tree_map(lambda leaf: leaf, self._batch)
        return self._batch

    def _copied(self, batch: Any) -> Any:
        self._is_written |= any(version_of(tensor) != version for one in self._watched for tensor, version in one)
        return with_tensors(batch, cloned if self._is_written else _aliased)


def _version_holder(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor that shares this one's version counter, but does not keep its memory alive.

    The examination would take an old batch's memory for one that the script keeps, and then trace every operation.
    """
    if not is_dense(tensor) or tensor.is_inference() or tensor.is_quantized:
        return tensor
    with torch._C.DisableTorchFunctionSubclass(), suppress(RuntimeError):  # A wrapper's data cannot be replaced.
        # A subclass may override any method, as MONAI's does with `new_empty`.
        holder = torch.Tensor.detach(tensor)
        holder.data = torch.empty(0, dtype=holder.dtype, device=holder.device)
        return holder
    return tensor


def cloned(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().clone().requires_grad_(tensor.requires_grad)


def _aliased(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().requires_grad_(tensor.requires_grad)
