"""The kernels of `plain.py`, compiled with numba.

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

from anabranch.merge.kernels.plain import HELD_BACK, LEAST_KEPT

Array = Any  # numba's scalar types do not match numpy's annotations
Kernel = Callable[..., Any]

GROUP = 64  # elements with one scale
_TILE = 32  # groups whose intermediate values stay in the first-level cache


def _compiled(inputs: str, outputs: str) -> Callable[[Kernel], Kernel]:
    """Compile at import, so that no round pays for it. An argument is given as `dtype:dimensions`."""
    signature = tuple(
        numba.types.Array(getattr(numba, array[:-2]), int(array[-1]), "C", readonly=readonly, aligned=False)
        if int(array[-1])
        else getattr(numba, array[:-2])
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


@_inlined
def _is_wide(codes: Array) -> Array:
    """Whether the codes are int8 [groups, 64], and not int4 [groups, 32]."""
    return codes.shape[1] == GROUP


@_inlined
def _offset(codes: Array) -> Array:
    """Return the byte that stands for 0 after `_unpack`. The largest level is one less."""
    return float32(128) if _is_wide(codes) else float32(8)


@_inlined
def _unpack(codes: Array, pairs: Array) -> Array:
    """Spread the codes to an unsigned byte each, in `pairs`. The compiler vectorizes this, unlike a loop that
    interleaves floats."""
    packed = codes.reshape(-1)
    single = pairs.view(uint8)
    if _is_wide(codes):
        for i in range(len(packed)):
            single[i] = packed[i] ^ uint8(0x80)
    else:
        for i in range(len(packed)):
            pairs[i] = uint16(uint16(packed[i]) | uint16(uint16(packed[i]) << uint16(4))) & uint16(0x0F0F)
    return single.reshape(-1, GROUP)


@_inlined
def _pack(levels: Array, codes: Array) -> None:
    """Adding 2²³ moves an integer to the lowest bits. Unlike a cast, that is defined for NaN."""
    packed = codes.reshape(-1)
    flat = levels.reshape(-1)
    if _is_wide(codes):
        for i in range(len(packed)):
            packed[i] = uint8(float32(flat[i] + float32(2**23 + 0x100)).view(uint32))
    else:
        for i in range(len(packed)):
            pair = flat[2 * i] + float32(16) * flat[2 * i + 1] + float32(2**23 + 0x88)
            packed[i] = uint8(float32(pair).view(uint32))


@_inlined
def _level(code: Array, offset: Array) -> Array:
    return float32(int32(code)) - offset


@_inlined
def _encode(values: Array, scales: Array, codes: Array, levels: Array) -> None:
    most = _offset(codes) - float32(1)
    for group in range(len(scales)):
        largest = uint32(0)
        for i in range(values.shape[1]):  # Magnitudes are ordered like their bits, with NaN on top.
            largest = max(largest, uint32(float32(values[group, i]).view(uint32) & uint32(0x7FFFFFFF)))
        scale = float32(uint32(largest).view(float32) / most).view(uint32)
        scales[group] = (min(max(scale, uint32(1 << 23)), uint32(0x7FC00000)) + uint32(0xFFFF)) >> uint32(16)
    for group in range(len(scales)):
        inverse = float32(1) / _widen(scales[group])
        for i in range(values.shape[1]):
            levels[group, i] = np.rint(values[group, i] * inverse)
    _pack(levels, codes)


@_inlined
def _hold_back(levels: Array, scales: Array) -> None:
    for group in range(len(scales)):
        total = int32(0)
        for i in range(levels.shape[1]):  # The compiler vectorizes only a sum of integers.
            total = int32(total + int32(abs(levels[group, i])))
        mean = float32(total) / float32(GROUP)
        square = mean * mean
        scales[group] = _narrow(_widen(scales[group]) * max(float32(1) - HELD_BACK / (square * square), LEAST_KEPT))


@_inlined
def _is_not_finite(value: Array) -> Array:
    return uint32(float32(value).view(uint32) & uint32(0x7F800000)) == uint32(0x7F800000)


@_compiled("u2:1 u1:2", "f4:2")
def decode(scales: Array, codes: Array, out: Array) -> None:
    pairs = np.empty(_TILE * GROUP // 2, uint16)
    offset = _offset(codes)
    for first in range(0, len(scales), _TILE):
        tile = _unpack(codes[first : first + _TILE], pairs)
        rows = out[first : first + _TILE]
        for group in range(len(rows)):
            step = _widen(scales[first + group])
            for i in range(rows.shape[1]):
                rows[group, i] = _level(tile[group, i], offset) * step


@_compiled("u2:1 u1:2 f4:0", "f4:2")
def accumulate(scales: Array, codes: Array, coefficient: Array, total: Array) -> None:
    pairs = np.empty(_TILE * GROUP // 2, uint16)
    offset = _offset(codes)
    for first in range(0, len(scales), _TILE):
        tile = _unpack(codes[first : first + _TILE], pairs)
        rows = total[first : first + _TILE]
        for group in range(len(rows)):
            step = _widen(scales[first + group])
            for i in range(rows.shape[1]):
                rows[group, i] += _level(tile[group, i], offset) * step * coefficient


@_compiled("f4:2", "u2:1 u1:2 f4:2")
def encode(values: Array, scales: Array, codes: Array, levels: Array) -> None:
    _encode(values, scales, codes, levels)


@_compiled("f4:2", "u2:2 u2:1 u1:2")
def encode_with_feedback(values: Array, errors: Array, scales: Array, codes: Array) -> None:
    wanted = np.empty((_TILE, GROUP), float32)
    levels = np.empty((_TILE, GROUP), float32)
    for first in range(0, len(scales), _TILE):
        groups = slice(first, first + _TILE)
        given = values[groups].reshape(-1)
        carried = errors[groups].reshape(-1)
        steps = scales[groups]
        flat = wanted.reshape(-1)
        for i in range(len(given)):
            flat[i] = given[i] + _widen(carried[i])
        _encode(wanted, steps, codes[groups], levels)
        if not _is_wide(codes):
            _hold_back(levels, steps)
        for group in range(len(steps)):
            step = _widen(steps[group])
            for i in range(levels.shape[1]):
                wanted[group, i] -= levels[group, i] * step
        for i in range(len(carried)):
            carried[i] = uint16(0) if _is_not_finite(flat[i]) else _narrow(flat[i])


@_compiled("u2:1", "f4:1 u2:1 u1:2 u2:1")
def quantize_step(old: Array, theta: Array, scales: Array, codes: Array, new: Array) -> bool:
    gaps = np.empty((_TILE, GROUP), float32)
    levels = np.empty((_TILE, GROUP), float32)
    overflowed = False
    for first in range(0, len(scales), _TILE):
        groups = slice(first, first + _TILE)
        part = slice(first * GROUP, (first + _TILE) * GROUP)
        before = old[part]
        after = new[part]
        weights = theta[part]
        steps = scales[groups]
        gap = gaps.reshape(-1)
        for i in range(len(weights)):
            gap[i] = weights[i] - _widen(before[i])
        gap[len(weights) :] = 0
        _encode(gaps, steps, codes[groups], levels)
        for group in range(len(steps)):
            step = _widen(steps[group])
            for i in range(levels.shape[1]):
                gaps[group, i] = levels[group, i] * step + float32(0)
        for i in range(len(weights)):
            after[i] = _narrow(_widen(before[i]) + gap[i])
        for i in range(len(weights)):
            held = _widen(after[i])
            weights[i] = held + _widen(_narrow(weights[i] - held))
            overflowed |= _is_not_finite(weights[i])
    return not overflowed


@_compiled("f4:1", "f4:1")
def descend(theta: Array, update: Array) -> bool:
    overflowed = False
    for i in range(len(update)):
        update[i] = theta[i] - update[i]
        overflowed |= _is_not_finite(update[i])
    return not overflowed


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


@_compiled("f4:1 f4:1", "u2:1")
def residual_float32(theta: Array, base: Array, rest: Array) -> None:
    for i in range(len(rest)):
        rest[i] = _narrow(theta[i] - base[i])


@_compiled("f4:1 f4:1", "f4:1 f4:1")
def advance_float32(old: Array, step: Array, theta: Array, new: Array) -> bool:
    overflowed = False
    for i in range(len(new)):
        held = old[i] + step[i]
        new[i] = held
        theta[i] = held + _widen(_narrow(theta[i] - held))
        overflowed |= _is_not_finite(theta[i])
    return not overflowed
