"""The kernels in numpy. Each works on one block, and writes its results to its last arguments.

Quantized values have the shape [groups, 64], with one bfloat16 scale per group. bfloat16 is held as uint16.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from anabranch.merge._blocks import Float32, scratch

Halves = NDArray[np.uint16]
Codes = NDArray[np.uint8]

_SMALLEST = np.float32(2.0**-126)  # the smallest scale, whose inverse is still finite
# See `_hold_back`. A group whose levels have the mean magnitude m keeps 1 − HELD_BACK / m⁴ of its scale.
HELD_BACK = np.float32(0.25)
LEAST_KEPT = np.float32(0.9)
#: The two values in a byte. As one complex number they are looked up at once.
_PAIRS = (((np.arange(256) & 15) - 8) + 1j * ((np.arange(256) >> 4) - 8)).astype(np.complex64)


def widened(halves: Halves, out: Float32 | None = None) -> Float32:
    """Convert bfloat16 to float32."""
    made = np.empty(halves.shape, np.float32) if out is None else out
    bits = made.view(np.uint32)
    bits[...] = halves
    np.left_shift(bits, np.uint32(16), out=bits)
    return made


def narrow(values: Float32, out: Halves) -> None:
    """Round to bfloat16, with ties away from zero. This overwrites `values`."""
    bits = values.view(np.uint32)
    bits += np.uint32(0x8000)
    np.right_shift(bits, np.uint32(16), out=out, casting="unsafe")


@np.errstate(all="ignore")
def decode(scales: Halves, codes: Codes, out: Float32) -> None:
    """Decode int4, or int8 if there is one byte per value."""
    if codes.shape == out.shape:
        out[:] = codes.view(np.int8)
    else:
        np.take(_PAIRS, codes, out=out.view(np.complex64), mode="clip")
    out *= widened(scales)[:, None]


@np.errstate(all="ignore")
def encode(values: Float32, scales: Halves, codes: Codes, levels: Float32) -> None:
    """Encode int4, or int8 if there is one byte per value. `levels` receives the codes as floats."""
    wide = codes.shape == values.shape
    starts = np.arange(0, values.size, values.shape[1])
    largest = np.maximum.reduceat(np.abs(values, out=levels).ravel(), starts)  # twice as fast as max(axis=1)
    scale = np.maximum(largest / np.float32(127 if wide else 7), _SMALLEST)
    bits = np.minimum(scale.view(np.uint32), np.uint32(0x7FC00000))  # Other NaNs could round up to zero.
    scales[:] = (bits + np.uint32(0xFFFF)) >> np.uint32(16)  # Rounding up keeps codes in range.
    np.multiply(values, (np.float32(1) / widened(scales))[:, None], out=levels)
    integers = scratch(np.int8, values.size).reshape(values.shape)
    integers[:] = np.rint(levels, out=levels)
    if wide:
        codes[:] = integers.view(np.uint8)
    else:
        integers += np.int8(8)
        pairs = integers.view("<u2")
        pairs |= pairs >> np.uint16(4)
        codes[:] = pairs


@np.errstate(all="ignore")
def encode_with_feedback(values: Float32, errors: Halves, scales: Halves, codes: Codes) -> None:
    """Encode `values` plus the last rounding `errors` as `encode` does, and replace those by the new ones.

    With int4, the new errors include what `_hold_back` leaves for the next vector. An error that is not finite
    becomes 0, so that an overflow spoils no later vector.
    """
    wanted, levels = (scratch(np.float32, values.size, name).reshape(values.shape) for name in ("gaps", "codes"))
    np.add(values, widened(errors, wanted), out=wanted)
    encode(wanted, scales, codes, levels)
    if codes.shape != values.shape:
        _hold_back(levels, scales)
    levels *= widened(scales)[:, None]
    wanted -= levels
    wanted[~np.isfinite(wanted)] = 0
    narrow(wanted, errors)


def _hold_back(levels: Float32, scales: Halves) -> None:
    """Lower each int4 scale by a few percent, so that the gradients keep their mean square despite the rounding.

    The rounding's noise would enter Adam's second moment, and shorten its steps by up to a tenth. A share of each
    gradient that comes one step later lowers that moment again, and leaves the sum of the steps' gradients as it is.
    Normally distributed values have a mean level of 2.15, and need 1.2 %. Where a few values dominate a group, the
    others have more noise. docs/design/quality.md has the evidence for the fourth power.
    """
    mean = np.abs(levels).mean(axis=1)
    square = mean * mean
    narrow(widened(scales) * np.fmax(1 - HELD_BACK / (square * square), LEAST_KEPT), scales)


@np.errstate(all="ignore")
def accumulate(scales: Halves, codes: Codes, coefficient: np.float32, total: Float32) -> None:
    """Add a multiple of int4 or int8 values to `total`."""
    term = scratch(np.float32, total.size, "term").reshape(total.shape)
    decode(scales, codes, term)
    total += np.multiply(term, coefficient, out=term)


@np.errstate(all="ignore")
def quantize_step(old: Halves, theta: Float32, scales: Halves, codes: Codes, new: Halves) -> bool:
    """Encode `theta` − `old` as int4, add that to `old`, and round `theta` to `new` plus a bfloat16 residual.
    Return whether `theta` is still finite."""
    gaps, levels = (scratch(np.float32, 2 * codes.size, name) for name in ("gaps", "codes"))
    np.subtract(theta, widened(old, gaps[: theta.size]), out=gaps[: theta.size])
    gaps[theta.size :] = 0
    encode(gaps.reshape(len(scales), -1), scales, codes, steps := levels.reshape(len(scales), -1))
    steps *= widened(scales)[:, None]
    steps += np.float32(0)  # The codes have no −0, which would keep the sign of a weight of −0 only here.
    advance(old, levels[: theta.size], new)
    rest = scratch(np.uint16, theta.size)
    residual(theta, new, rest)
    combine(new, rest, theta)
    return _is_finite(theta)


@np.errstate(all="ignore")
def descend(theta: Float32, update: Float32) -> bool:
    """Replace `update` by `theta` − `update`, and return whether that is finite."""
    return _is_finite(np.subtract(theta, update, out=update))


def _is_finite(values: Float32) -> bool:
    return bool(np.isfinite(values, out=scratch(np.bool_, values.size)).all())


@np.errstate(all="ignore")
def advance(old: Halves, step: Float32, new: Halves) -> None:
    held = widened(old, scratch(np.float32, old.size, "held"))
    narrow(np.add(held, step, out=held), new)


@np.errstate(all="ignore")
def residual(theta: Float32, halves: Halves, rest: Halves) -> None:
    gap = widened(halves, scratch(np.float32, theta.size, "held"))
    narrow(np.subtract(theta, gap, out=gap), rest)


@np.errstate(all="ignore")
def combine(halves: Halves, rest: Halves, out: Float32) -> None:
    np.add(widened(halves, scratch(np.float32, out.size, "held")), widened(rest, out), out=out)


@np.errstate(all="ignore")
def residual_float32(theta: Float32, base: Float32, rest: Halves) -> None:
    narrow(np.subtract(theta, base, out=scratch(np.float32, theta.size, "held")), rest)


@np.errstate(all="ignore")
def advance_float32(old: Float32, step: Float32, theta: Float32, new: Float32) -> bool:
    """Add `step` to `old`, and round `theta` to that plus a bfloat16 residual. Return whether it is still finite."""
    np.add(old, step, out=new)
    rest = scratch(np.uint16, theta.size)
    residual_float32(theta, new, rest)
    return _is_finite(np.add(new, widened(rest, theta), out=theta))
