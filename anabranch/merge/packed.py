"""Updates that stay in their int4 wire format and are decoded one cache-sized block at a time.

A worker's update then costs the synchronizer half a byte per parameter instead of four.
"""

from __future__ import annotations

from copy import copy

import numpy as np
from numpy.typing import NDArray

from anabranch.merge._blocks import BLOCK, Float32, scratch
from anabranch.merge.codecs import SHARING, Codec, decode, decode_groups, encoded_bytes, linear_bytes, linear_parts
from anabranch.merge.kernels import kernels_for

#: Elements up to which an update is decoded at once. A merge reads it three times, and tensor by tensor, which for
#: small tensors takes far longer than the decoding itself.
PACKED_ABOVE = 4 * BLOCK


class PackedUpdate:
    """An int4 payload that can be sliced like the float32 vector it encodes."""

    dtype = np.dtype(np.float32)

    def __init__(self, payload: bytes | memoryview, size: int, exact: int) -> None:
        self.size = size
        self.shape = (size,)
        self._rounded = size - exact
        self._kernels = kernels_for(size)
        cut = linear_bytes(self._rounded, 4)
        self._scales, self._codes = linear_parts(np.frombuffer(payload, np.uint8, cut), self._rounded, 4)
        self.tail = np.frombuffer(payload, "<f4", exact, cut).copy()  # The copy is aligned.

    def __getitem__(self, span: slice) -> Float32:
        """Decode a range."""
        start, stop, _ = span.indices(self.size)
        if start >= self._rounded:
            values: Float32 = self.tail[start - self._rounded : stop - self._rounded]
            return values
        if stop > self._rounded:
            return np.concatenate([self[start : self._rounded], self.tail[: stop - self._rounded]])
        return self.groups(slice(start // SHARING, -(-stop // SHARING)))[start % SHARING :][: stop - start]

    def briefly(self, start: int, stop: int) -> Float32:
        first = start // SHARING
        end = -(-stop // SHARING)
        if stop > self._rounded or (count := (end - first) * SHARING) > BLOCK:
            return self[start:stop]
        values = scratch(np.float32, count, "decoded")
        self._kernels.decode(self._scales[first:end], self._codes[first:end], values.reshape(-1, SHARING))
        return values[start - first * SHARING : stop - first * SHARING]

    def add_to(self, total: Float32, start: int, coefficient: np.float32) -> None:
        """Do `add_multiple` in one pass over the groups that lie wholly within the range."""
        stop = start + total.size
        groups = slice(-(-start // SHARING), min(stop, self._rounded) // SHARING)
        low = groups.start * SHARING
        high = groups.stop * SHARING
        ragged = [(start, stop)]  # the ranges that are not whole groups
        if low < high:
            ragged = [(start, low), (high, stop)]
            whole = total[low - start : high - start].reshape(-1, SHARING)
            self._kernels.accumulate(self._scales[groups], self._codes[groups], coefficient, whole)
        for first, last in ragged:
            if first < last:
                total[first - start : last - start] += self[first:last] * coefficient

    def groups(self, which: slice | NDArray[np.intp]) -> Float32:
        """Decode some groups of 64 elements into one flat vector."""
        return decode_groups(self._kernels, self._scales[which], self._codes[which])


Update = Float32 | PackedUpdate


def briefly(update: Update, start: int, stop: int) -> Float32:
    """Return a range that is valid until this thread's next call. Its memory is reused, and so stays in the cache."""
    if isinstance(update, PackedUpdate):
        return update.briefly(start, stop)
    return update[start:stop]


def add_multiple(update: Update, total: Float32, start: int, coefficient: np.float32) -> None:
    """Add `coefficient` times the elements from `start` on to the block `total`."""
    if isinstance(update, PackedUpdate):
        update.add_to(total, start, coefficient)
    else:
        total += np.multiply(update[start : start + total.size], coefficient, out=scratch(np.float32, total.size))


def with_tail(update: Update, tail: Float32) -> Update:
    """Return a copy that ends with `tail`, which must lie within the exact elements."""
    update = copy(update)
    if isinstance(update, PackedUpdate):
        update.tail = np.concatenate([update.tail[: -tail.size], tail])
    else:
        update[-tail.size :] = tail
    return update


def open_update(codec: Codec, payload: bytes | memoryview, size: int, exact: int = 0) -> Update:
    """Like `decode`, but leave a large int4 payload packed."""
    if codec == "int4" and size > PACKED_ABOVE and len(payload) == encoded_bytes(codec, size, exact):
        return PackedUpdate(payload, size, exact)
    return decode(codec, payload, size, exact)
