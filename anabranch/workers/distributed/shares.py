"""Splits a fragment's payloads into the shares of an island's ranks, and joins shares into payloads.

A float32 share is the concatenation of a rank's shards. A packed share is its cover (`model/covers.py`). Buffers
belong to rank 0.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from anabranch.merge.codecs import encoded_bytes
from anabranch.merge.fragments import Fragment
from anabranch.workers.model.covers import Bytes, Cover, Place

Form = Literal["fp32", "bf16", "int4"]


class Shares:
    """Splits a fragment's bytes among the ranks, and joins them again. Packed forms require consecutive shards."""

    def __init__(self, fragment: Fragment, places: Sequence[Mapping[str, Place]], givers: Sequence[int]) -> None:
        """`places` locates each rank's shards, and the shards of the `givers` make up the model."""
        self.fragment = fragment
        self._places = places
        self._givers = givers

    @cached_property
    def covers(self) -> list[Cover]:
        return [Cover(self.fragment, places) for places in self._places]

    @cached_property
    def shared(self) -> NDArray[np.int64]:
        """The int4 groups that have elements on several ranks."""
        return np.unique(np.concatenate([cover.shared for cover in self.covers]))

    def size(self, rank: int, form: Form) -> int:
        """Count the bytes of the share of a rank other than 0."""
        if form != "fp32":
            return encoded_bytes(form, self.covers[rank].size)
        places = [self._places[rank][tensor.name] for tensor in self.fragment.tensors if not tensor.is_buffer]
        return encoded_bytes(form, sum(math.prod(axis.stop - axis.start for axis in place) for place in places))

    def cut(self, whole: Bytes, rank: int, form: Form) -> Bytes:
        """Copy a rank's share out of a whole payload."""
        parts = [view.reshape(-1) for view in self._views(whole, rank, form)]
        if parts:
            return np.concatenate(parts).view(np.uint8)
        return np.empty(0, np.uint8)

    def join(self, share_of: Callable[[int], Bytes], form: Form) -> Bytes:
        """Assemble a whole payload from the shares that `share_of` returns by rank."""
        whole = np.empty(encoded_bytes(form, self.fragment.size, self.fragment.exact), np.uint8)
        for rank in self._givers:
            share = share_of(rank)
            start = 0
            for view in self._views(whole, rank, form):
                view[...] = share[start : start + view.nbytes].view(view.dtype).reshape(view.shape)
                start += view.nbytes
        return whole

    def _views(self, whole: Bytes, rank: int, form: Form) -> Iterator[NDArray[Any]]:
        """Yield the parts of a whole payload that belong to a rank. Only rank 0 has the buffers."""
        if form != "fp32":
            yield from self.covers[rank].views(whole, form, buffers=rank == 0)
            return
        values = whole.view(np.float32)
        for tensor, start, stop in self.fragment.segments:
            if not tensor.is_buffer:
                yield values[start:stop].reshape(tensor.shape)[self._places[rank][tensor.name]]
            elif rank == 0:
                yield values[start:stop]
