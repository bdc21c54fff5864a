"""Codecs: the little-endian wire formats of a flat float32 vector.

To add one, list it in `names.py` and `_CODECS`. The integer codecs quantize groups of elements with a shared scale.
Workers use error feedback with `int4` (`workers/member/versions/adoption.py`).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from operator import mul
from types import ModuleType
from typing import NamedTuple, get_args

import numpy as np
from numpy.typing import NDArray

from anabranch.errors import SpecError, UnusablePayload
from anabranch.merge._blocks import Float32, scratch, spans
from anabranch.merge.kernels import kernels_for, plain
from anabranch.merge.kernels.plain import widened as widened
from anabranch.merge.names import Codec as Codec

SHARING = 64
"""Elements with one scale: it costs a quarter of a bit each."""

INTEGER_BITS: dict[str, int] = {"int8": 8, "int4": 4}
"""The bits of an element in each integer codec."""

_BF16_SIGN = 0x8000
_BF16_NAN = 0x7FC0


def linear_bytes(size: int, bits: int) -> int:
    """Return the size of so many elements of 4 or 8 bits, with their scales."""
    groups = -(-size // SHARING)
    return 2 * groups + groups * SHARING * bits // 8


def encode_linear(flat: Float32, bits: int) -> memoryview:
    """Scales, then whole numbers from −(2^(bits−1) − 1) to as much, each in units of its scale.

    An element is off by half a scale at most: 1/14 of the largest magnitude among its neighbours with 4 bits, 1/254
    with 8, and by the scale's own rounding, 2⁻⁷ of that. A non-finite value affects its whole group.
    """
    made = np.empty(linear_bytes(flat.size, bits), np.uint8)
    scales, codes = linear_parts(made, flat.size, bits)
    kernels = kernels_for(flat.size)
    for low, high in spans(0, flat.size):
        at = slice(low // SHARING, -(-high // SHARING))
        _encode_block(kernels, flat[low:high], scales[at], codes[at])
    return made.data


def _encode_block(kernels: ModuleType, part: Float32, scales: plain.Halves, codes: plain.Codes) -> None:
    missing = -part.size % SHARING
    values = (np.pad(part, (0, missing)) if missing else np.ascontiguousarray(part)).reshape(-1, SHARING)
    kernels.encode(values, scales, codes, scratch(np.float32, values.size, "codes").reshape(values.shape))


def linear_parts(raw: NDArray[np.uint8], size: int, bits: int) -> tuple[NDArray[np.uint16], NDArray[np.uint8]]:
    """The scales and codes within the bytes of `size` elements, for one block after the other."""
    groups = -(-size // SHARING)
    return raw[: 2 * groups].view("<u2"), raw[2 * groups :].reshape(groups, SHARING * bits // 8)


def decode_linear(raw: memoryview, size: int, room: int, bits: int) -> Float32:
    """Decode `size` elements written by `encode_linear`, into a vector with `room` for so many more."""
    scales, codes = linear_parts(np.frombuffer(raw, np.uint8), size, bits)
    return decode_groups(kernels_for(size), scales, codes, room)[: size + room]


def decode_groups(kernels: ModuleType, scales: plain.Halves, codes: plain.Codes, room: int = 0) -> Float32:
    flat = np.empty(len(scales) * SHARING + room, np.float32)
    values = flat[: len(scales) * SHARING].reshape(-1, SHARING)
    for low, high in spans(0, values.size):
        at = slice(low // SHARING, high // SHARING)
        kernels.decode(scales[at], codes[at], values[at])
    return flat


class _CodecFunctions(NamedTuple):
    bytes_of: Callable[[int], int]  # encoded size for an element count
    encode: Callable[[Float32], memoryview]
    decode: Callable[[memoryview, int, int], Float32]  # so many elements, with room for so many more


def encoded_bytes(codec: Codec, size: int, exact: int = 0) -> int:
    """Bytes of `size` elements on the wire, the last `exact` as fp32. Raises SpecError for an unknown codec."""
    return _find(codec).bytes_of(size - exact) + _CODECS["fp32"].bytes_of(exact)


def encode(codec: Codec, flat: Float32, exact: int = 0) -> memoryview:
    """Bytes of `flat`, float32 [size]; fp32 is a view of `flat` itself where it is contiguous and native.

    The last `exact` elements are fp32 in any codec: a variance that was rounded may end below zero.

    bf16 and fp16 round to nearest, ties to even; inf stays inf, NaN stays NaN, and what lies above the largest value
    by half a step or more becomes inf. bf16: relative error at most 2⁻⁸, up to 3.3895e38. fp16: at most 2⁻¹¹ from
    6.1e-5 to 65,504, below that steps of 6.0e-8: three bits more where gradients lie. `encode_linear` gives the error
    of int8 and int4. Raises SpecError for an unknown codec, ValueError for another dtype or more than one dimension.
    """
    implementation = _find(codec)
    if flat.dtype != np.float32 or flat.ndim != 1:
        raise ValueError(f"dtype {flat.dtype}, shape {flat.shape}: expected a flat float32 vector")
    if not exact or implementation is _CODECS["fp32"]:
        return implementation.encode(flat)
    return memoryview(b"".join((implementation.encode(flat[:-exact]), _encode_fp32(flat[-exact:]))))


def decode(codec: Codec, buffer: bytes | bytearray | memoryview, size: int, exact: int = 0) -> Float32:
    """The `size` float32 values in `buffer`; read-only, and a view of `buffer` where that is possible (fp32).

    `exact` as in `encode`. Raises UnusablePayload if the length is not that of `size` elements, SpecError for an
    unknown codec.
    """
    implementation = _find(codec)
    raw = memoryview(buffer).cast("B")
    expected = encoded_bytes(codec, size, exact)
    if raw.nbytes != expected:
        raise UnusablePayload(f"payload has {raw.nbytes} bytes, expected {expected} ({size} elements of {codec})")
    if not exact or implementation is _CODECS["fp32"]:
        flat = implementation.decode(raw, size, 0)
    else:
        cut = implementation.bytes_of(size - exact)
        flat = implementation.decode(raw[:cut], size - exact, exact)
        flat[size - exact :] = np.frombuffer(raw[cut:], "<f4")
    flat.flags.writeable = False
    return flat


def scaled(
    codec: Codec, payload: memoryview, size: int, exact: int, factor: float, exact_weights: int = 0
) -> memoryview:
    """Multiply an encoded vector by a `factor` between 0 and 1. Of its `exact` elements, only the first
    `exact_weights` change, because the others are buffers.

    The integer codecs keep their codes, so the only new error is that of rounding the scales to bfloat16.
    """
    if codec not in INTEGER_BITS:
        flat = decode(codec, payload, size, exact).copy()
        flat[: size - exact + exact_weights] *= np.float32(factor)
        return encode(codec, flat, exact)
    raw = np.frombuffer(payload, np.uint8).copy()
    raw[raw.size - 4 * exact :].view("<f4")[:exact_weights] *= np.float32(factor)
    scales = raw[: 2 * -(-(size - exact) // SHARING)].view("<u2")
    with np.errstate(all="ignore"):  # A subnormal scale would make decoding the zeros of its group slow.
        smaller = np.maximum(widened(scales).astype(np.float64) * factor, np.finfo(np.float32).tiny)
    scales[:] = np.frombuffer(_encode_bf16(smaller.astype(np.float32)), "<u2")
    return memoryview(raw)


def _encode_fp32(flat: Float32) -> memoryview:
    return np.ascontiguousarray(flat, dtype="<f4").view(np.uint8).data


def _decode_fp32(raw: memoryview, size: int, room: int) -> Float32:
    assert not room  # The exact elements have this codec too.
    return np.frombuffer(raw, dtype="<f4").astype(np.float32, copy=False)


def _encode_bf16(flat: Float32) -> memoryview:
    """Round to the nearest bfloat16, with ties to even, as torch does."""
    halves = np.empty(flat.size, "<u2")
    for low, high in spans(0, flat.size):
        block = flat[low:high].astype(np.float32, copy=False)
        bits = block.view(np.uint32)
        rounded = np.right_shift(bits, np.uint32(16), out=scratch(np.uint32, block.size, "bf16"))
        rounded &= np.uint32(1)
        rounded += np.uint32(0x7FFF)
        rounded += bits
        np.right_shift(rounded, np.uint32(16), out=halves[low:high], casting="unsafe")
        is_nan = np.isnan(block)
        if is_nan.any():  # Rounding their bits could give an infinity or a zero.
            halves[low:high][is_nan] = (bits[is_nan] >> 16) & _BF16_SIGN | _BF16_NAN
    return halves.view(np.uint8).data


def _encode_fp16(flat: Float32) -> memoryview:
    with np.errstate(all="ignore"):
        return flat.astype("<f2").view(np.uint8).data


def _decode_bf16(raw: memoryview, size: int, room: int) -> Float32:
    """A bfloat16 is the upper half of a float32: exact, whatever the bits."""
    halves = np.frombuffer(raw, dtype="<u2")
    flat = np.empty(size + room, np.float32)
    for low, high in spans(0, halves.size):
        widened(halves[low:high], flat[low:high])
    return flat


def _decode_fp16(raw: memoryview, size: int, room: int) -> Float32:
    flat = np.empty(size + room, np.float32)
    flat[:size] = np.frombuffer(raw, dtype="<f2")
    return flat


_CODECS: dict[Codec, _CodecFunctions] = {
    "fp32": _CodecFunctions(partial(mul, 4), _encode_fp32, _decode_fp32),
    "bf16": _CodecFunctions(partial(mul, 2), _encode_bf16, _decode_bf16),
    "fp16": _CodecFunctions(partial(mul, 2), _encode_fp16, _decode_fp16),
    "int8": _CodecFunctions(
        partial(linear_bytes, bits=8), partial(encode_linear, bits=8), partial(decode_linear, bits=8)
    ),
    "int4": _CodecFunctions(
        partial(linear_bytes, bits=4), partial(encode_linear, bits=4), partial(decode_linear, bits=4)
    ),
}


def codec_named(name: str) -> Codec:
    """Look up a payload's codec. Raise UnusablePayload if this release does not know it."""
    for codec in _CODECS:
        if codec == name:
            return codec
    raise UnusablePayload(f"codec {name!r} is unknown to this release")


def _find(codec: Codec) -> _CodecFunctions:
    try:
        return _CODECS[codec]
    except KeyError:
        allowed = ", ".join(repr(name) for name in get_args(Codec))
        raise SpecError(f"codec = {codec!r}: unknown; allowed are {allowed}; choose one of them") from None
