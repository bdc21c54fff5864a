"""The kernels of `plain.py` for int4, compiled with numba.

Each loop performs the same IEEE operations in the same order as its numpy counterpart, without fast-math or fused
multiply-adds, so finite results have the same bits. Arrays must be contiguous.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, cast

import numba
import numpy as np
from numpy import float32, int32, uint8, uint16, uint32

Array = Any  # numba's scalar types do not match numpy's annotations
Kernel = Callable[..., Any]


def _compiled(inputs: str, outputs: str) -> Callable[[Kernel], Kernel]:
    """Compile at import, so that no round pays for it. An array is given as `dtype:dimensions`."""
    signature = tuple(
        numba.types.Array(getattr(numba, array[:-2]), int(array[-1]), "C", readonly=readonly, aligned=False)
        for arrays, readonly in ((inputs, True), (outputs, False))
        for array in arrays.split()
    )

    def compile_now(function: Kernel) -> Kernel:
        build = partial(numba.njit, [signature], nogil=True, error_model="numpy")
        with suppress(Exception):  # A damaged cache file raises whatever unpickling it does.
            return cast("Kernel", build(cache=True)(function))
        with suppress(Exception):  # There may be no writable folder for the cache.
            cast("Any", numba.njit(cache=True)(function)).recompile()  # empties the function's cache index
            return cast("Kernel", build(cache=True)(function))
        return cast("Kernel", build()(function))

    return compile_now


_inlined: Callable[[Kernel], Kernel] = numba.njit(inline="always")


@_inlined
def _widen(half: Array) -> Array:
    return uint32(uint32(half) << uint32(16)).view(float32)


@_inlined
def _narrow(value: Array) -> Array:
    """Round to bfloat16, with ties away from zero."""
    return uint16(uint32(float32(value).view(uint32) + uint32(0x8000)) >> uint32(16))


@_compiled("u2:1 u1:2", "f4:2")
def decode(scales: Array, codes: Array, out: Array) -> None:
    packed, flat = codes.reshape(-1), out.reshape(-1)
    for i in range(len(packed)):
        flat[2 * i] = float32(int32(packed[i] & 15)) - float32(8)
        flat[2 * i + 1] = float32(int32(packed[i] >> 4)) - float32(8)
    for group in range(len(scales)):
        step = _widen(scales[group])
        for i in range(out.shape[1]):
            out[group, i] *= step


@_compiled("f4:2", "u2:1 u1:2 f4:2")
def encode(values: Array, scales: Array, codes: Array, levels: Array) -> None:
    for group in range(len(scales)):
        largest = uint32(0)
        for i in range(values.shape[1]):  # Magnitudes are ordered like their bits, with NaN on top.
            largest = max(largest, uint32(float32(values[group, i]).view(uint32) & uint32(0x7FFFFFFF)))
        scale = float32(uint32(largest).view(float32) / float32(7)).view(uint32)
        scales[group] = (min(max(scale, uint32(1 << 23)), uint32(0x7FC00000)) + uint32(0xFFFF)) >> uint32(16)
    for group in range(len(scales)):
        inverse = float32(1) / _widen(scales[group])
        for i in range(values.shape[1]):
            levels[group, i] = np.rint(values[group, i] * inverse)
    packed, flat = codes.reshape(-1), levels.reshape(-1)
    for i in range(len(packed)):
        # Adding 2²³ moves an integer to the lowest bits. Unlike a cast, that is defined for NaN.
        pair = flat[2 * i] + float32(16) * flat[2 * i + 1] + float32(2**23 + 0x88)
        packed[i] = uint8(float32(pair).view(uint32))


@_compiled("f4:1 u2:1", "f4:1")
def subtract(theta: Array, halves: Array, out: Array) -> None:
    for i in range(len(out)):
        out[i] = theta[i] - _widen(halves[i])


@_compiled("u2:1 f4:1", "u2:1")
def advance(old: Array, step: Array, new: Array) -> None:
    for i in range(len(new)):
        new[i] = _narrow(_widen(old[i]) + step[i])


@_compiled("f4:1 u2:1", "u2:1")
def residual(theta: Array, halves: Array, rest: Array) -> None:
    for i in range(len(rest)):
        rest[i] = _narrow(theta[i] - _widen(halves[i]))


@_compiled("u2:1 u2:1", "f4:1")
def combine(halves: Array, rest: Array, out: Array) -> None:
    for i in range(len(out)):
        out[i] = _widen(halves[i]) + _widen(rest[i])
