"""Adds up one fragment of the workers' gradients for a job in lockstep, and quantizes with error feedback."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np

from anabranch.errors import UnusablePayload
from anabranch.merge._blocks import Float32, scratch, spans
from anabranch.merge.codecs import INTEGER_BITS, SHARING, decode, encode, encoded_bytes, linear_bytes, linear_parts
from anabranch.merge.kernels import kernels_for
from anabranch.merge.kernels.plain import Halves
from anabranch.merge.names import Codec

GRADIENT_CODECS: tuple[Codec, ...] = ("fp32", "bf16", "int8", "int4")  # from the most precise one


class GradientSum(NamedTuple):
    """An encoded sum. Its `residual` is its rounding error in bfloat16, which belongs to the next step's sum."""

    codec: Codec
    payload: memoryview
    residual: Halves | None


def add_gradients(parts: Sequence[tuple[Codec, memoryview]], size: int, residual: Halves | None) -> GradientSum:
    """Return the sum of encoded gradients and of the last step's `residual`, whose memory it reuses.

    The sum gets the most precise of their codecs. A value that is not finite stays so, which lets every worker's
    gradient scaler see an overflow. Raises `UnusablePayload` unless each part has `size` elements.
    """
    for codec, payload in parts:
        if codec not in GRADIENT_CODECS or size % SHARING or payload.nbytes != encoded_bytes(codec, size):
            raise UnusablePayload(f"{payload.nbytes:,} bytes of {codec} are not a gradient of {size:,} elements")
    if residual is not None and residual.size != size:
        residual = None
    best = min((codec for codec, _ in parts), key=GRADIENT_CODECS.index)
    if best in INTEGER_BITS:
        residual = np.zeros(size, np.uint16) if residual is None else residual
        # Each block is encoded while its sum is still in the cache.
        blocks = (
            _sum_block(parts, size, low, scratch(np.float32, high - low, "sum")) for low, high in spans(0, size)
        )
        return GradientSum(best, quantize(blocks, residual, INTEGER_BITS[best]), residual)
    if residual is not None:
        parts = [*parts, ("bf16", residual.view(np.uint8).data)]
    total = np.empty(size, np.float32)
    for low, high in spans(0, size):
        _sum_block(parts, size, low, total[low:high])
    return GradientSum(best, encode(best, total), None)


def quantize(pieces: Iterable[Float32], residual: Halves, bits: int) -> memoryview:
    """Encode a vector plus the last `residual` in 4 or 8 bits, and leave the new rounding error in `residual`.

    The vector consists of the contiguous `pieces`, each of which is padded with zeros to whole groups.
    """
    raw = np.empty(linear_bytes(residual.size, bits), np.uint8)
    scales, codes = linear_parts(raw, residual.size, bits)
    errors = residual.reshape(-1, SHARING)
    kernels = kernels_for(residual.size)
    done = 0  # groups
    for block in (piece[low:high] for piece in pieces for low, high in spans(0, piece.size)):
        missing = -block.size % SHARING
        values = (np.pad(block, (0, missing)) if missing else block).reshape(-1, SHARING)
        at = slice(done, done + len(values))
        kernels.encode_with_feedback(values, errors[at], scales[at], codes[at])
        done = at.stop
    assert done == len(scales)
    return raw.data


@np.errstate(all="ignore")
def _sum_block(parts: Sequence[tuple[Codec, memoryview]], size: int, low: int, total: Float32) -> Float32:
    """Fill `total` with the sum of the block that begins at `low`, and return it."""
    high = low + total.size
    total.fill(0)
    for codec, payload in parts:
        if codec in INTEGER_BITS:
            scales, codes = linear_parts(np.frombuffer(payload, np.uint8), size, INTEGER_BITS[codec])
            at = slice(low // SHARING, high // SHARING)
            kernels_for(size).accumulate(scales[at], codes[at], np.float32(1), total.reshape(-1, SHARING))
        else:
            total += decode(codec, payload[encoded_bytes(codec, low) : encoded_bytes(codec, high)], high - low)
    return total
