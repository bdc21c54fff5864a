"""The stored and broadcast forms of a fragment version.

Θ is stored in two halves: bfloat16 for workers, and the remainder that restores float32. Training from the rounded Θ
costs no quality. Δ is relative to the workers' copy, so it contains no rounding error.

With `workers.broadcast = "int4"`, workers receive a quantized difference from their previous copy, with error
feedback. The resulting copy (`worker_weights`) is bfloat16, identical everywhere and verified by its digest. A worker
that joins or misses a difference fetches it whole. It is within 1/14 of a step of Θ, and the second half stores that
residual in bfloat16. Θ is rounded to the sum of the halves, by at most 2⁻⁹ of the residual.

The second half is as large as four differences, and a worker needs it only for the final model. The last versions of
a job on a slow link are therefore rounded to what their difference implies (`implied_rest`).

If the layout asks for it, the workers' copy is float32 instead (`float32_base.py`). Its length tells the two apart.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from anabranch.errors import UnusablePayload
from anabranch.merge import float32_base
from anabranch.merge._blocks import Float32, MapBlocks, run_blocks, scratch, spans
from anabranch.merge.codecs import SHARING, encode, encoded_bytes, linear_bytes, linear_parts, widened
from anabranch.merge.fragments import Fragment
from anabranch.merge.kernels import kernels_for
from anabranch.merge.names import BaseCodec

Part = Literal["theta", "rest", "momentum", "difference"]
"""The workers' copy of Θ, its remainder, the momentum, and the difference from the previous version."""

_BITS = 4  # per element of a difference
LACK = "bf16"  # codec of a second half that differences led to
_HALF = np.uint32(1 << 15)


def split(theta: Float32, exact: int = 0, *, map_blocks: MapBlocks = map) -> tuple[memoryview, memoryview]:
    """(for members, the rest): `theta`, finite float32 [size], rounded to bfloat16, and the lower halves of its bits.

    Ties are rounded away from zero, so that the lower half alone tells what was done. The last `exact` elements stay
    float32 and have no rest. The first part is what the codec bf16 decodes.
    """
    weights = theta.size - exact
    bits = theta[:weights].view(np.uint32)
    high = np.empty(weights, "<u2")
    low = np.empty(weights, "<u2")

    def cut(span: tuple[int, int]) -> None:
        part = slice(*span)
        rounded = np.add(bits[part], _HALF, out=scratch(np.uint32, span[1] - span[0]))
        np.right_shift(rounded, np.uint32(16), out=high[part], casting="unsafe")
        low[part] = bits[part]  # its lower half

    run_blocks(map_blocks, cut, list(spans(0, weights)))
    payload = high.view(np.uint8)
    if exact:
        payload = np.concatenate([payload, theta[weights:].astype("<f4").view(np.uint8)])
    return payload.data, low.view(np.uint8).data


def join(members: memoryview, rest: memoryview, size: int, exact: int = 0) -> Float32:
    """The float32 vector of `size` elements that was split, bit for bit. `UnusablePayload` for other lengths."""
    weights = size - exact
    _check_halves(members, rest, size, exact, "bf16")
    high = np.frombuffer(members, "<u2", weights)
    low = np.frombuffer(rest, "<u2")
    theta = np.empty(size, np.float32)
    bits = theta[:weights].view(np.uint32)
    for start, stop in spans(0, weights):
        lower = low[start:stop].astype(np.uint32)
        bits[start:stop] = ((high[start:stop].astype(np.uint32) - (lower >> np.uint32(15))) << np.uint32(16)) | lower
    theta[weights:] = np.frombuffer(members, "<f4", exact, offset=2 * weights)
    return theta


def _check_halves(members: memoryview, rest: memoryview, size: int, exact: int, codec: BaseCodec) -> None:
    if (members.nbytes, rest.nbytes) != (encoded_bytes(codec, size, exact), 2 * (size - exact)):
        raise UnusablePayload(f"halves of {members.nbytes} and {rest.nbytes} bytes do not match {size} elements")


def stored_parts(
    theta: Float32,
    momentum: Float32 | None,
    exact: int,
    *,
    halved: bool,
    worker_weights: memoryview | None = None,
    map_blocks: MapBlocks = map,
) -> dict[Part, tuple[str, memoryview]]:
    """Return each stored part's codec and bytes. `halved` sends workers bf16; int4 supplies `worker_weights`."""
    found: dict[Part, tuple[str, memoryview]] = {}
    kernels_for(theta.size)  # Load them with version 0: a slow first round would raise H.
    if worker_weights is not None:
        rest = lack(theta, worker_weights, exact, map_blocks=map_blocks)
        found |= {"theta": (codec_of(worker_weights, theta.size, exact), worker_weights), "rest": (LACK, rest)}
    elif halved:
        members, rest = split(theta, exact, map_blocks=map_blocks)
        found |= {"theta": ("bf16", members), "rest": ("rest", rest)}
    else:
        found["theta"] = "fp32", encode("fp32", theta)
    if momentum is not None:
        found["momentum"] = "fp32", encode("fp32", momentum)
    return found


# --- differences ----------------------------------------------------------------------------------------------


class QuantizedStep(NamedTuple):
    """The result of quantizing the difference between two versions."""

    theta: Float32  # [size], rounded to what is stored
    worker_weights: memoryview  # the workers' new copy, in the form of their old one
    difference: memoryview


def codec_of(worker_weights: memoryview, size: int, exact: int) -> BaseCodec:
    """Tell the form of the workers' copy. Both forms are equal if all elements are exact."""
    if exact < size and worker_weights.nbytes == encoded_bytes("fp32", size):
        return "fp32"
    return "bf16"


def _rounded_part(worker_weights: memoryview, size: int, exact: int) -> NDArray[Any]:
    dtype = "<f4" if codec_of(worker_weights, size, exact) == "fp32" else "<u2"
    return np.frombuffer(worker_weights, dtype, size - exact)


def first_copy(fragment: Fragment, theta: Float32) -> memoryview | None:
    """Return `worker_weights` for a version to which no difference has led. None stands for Θ in bfloat16."""
    if fragment.base == "fp32" and fragment.rounded:
        return encode("fp32", theta)
    return None


def worker_copy(
    theta: Float32, worker_weights: memoryview | None, exact: int = 0, *, map_blocks: MapBlocks = map
) -> memoryview:
    """Return the workers' copy of a version: `worker_weights`, or else Θ rounded to bfloat16."""
    if worker_weights is not None:
        return worker_weights
    return split(theta, exact, map_blocks=map_blocks)[0]


def differ(
    before: memoryview, theta: Float32, exact: int = 0, *, in_place: bool = False, map_blocks: MapBlocks = map
) -> QuantizedStep | None:
    """Quantize the step from `before` to `theta`, except for the last `exact` elements.

    Return None on overflow. `in_place` overwrites `theta`, even then.
    """
    size = theta.size - exact
    kernels = kernels_for(theta.size)
    old = _rounded_part(before, theta.size, exact)
    quantize_step = partial(float32_base.quantize_step, kernels) if old.dtype.kind == "f" else kernels.quantize_step
    stored = theta if in_place else theta.copy()
    made = np.empty(before.nbytes, np.uint8), np.empty(encoded_bytes("int4", theta.size, exact), np.uint8)
    new = made[0][: old.nbytes].view(old.dtype)
    scales, codes = linear_parts(made[1][: linear_bytes(size, _BITS)], size, _BITS)

    def step(part: slice) -> bool:
        at = _groups(part)
        return bool(quantize_step(old[part], stored[part], scales[at], codes[at], new[part]))

    if not all(run_blocks(map_blocks, step, _blocks(size))):
        return None
    for buffer in made:
        buffer[buffer.size - 4 * exact :] = theta[size:].astype("<f4").view(np.uint8)
    stored.flags.writeable = False
    return QuantizedStep(stored, *(buffer.data for buffer in made))


def follow(before: memoryview, difference: memoryview, size: int, exact: int = 0) -> memoryview:
    """Apply a difference to `before`, reproducing `QuantizedStep.worker_weights` exactly."""
    weights = size - exact
    expected = encoded_bytes("int4", size, exact)
    if difference.nbytes != expected:
        raise UnusablePayload(f"a difference of {difference.nbytes} bytes, {expected} expected ({size} elements)")
    cut = linear_bytes(weights, _BITS)
    scales, codes = linear_parts(np.frombuffer(difference, np.uint8, cut), weights, _BITS)
    old = _rounded_part(before, size, exact)
    worker_weights = np.empty(old.nbytes + 4 * exact, np.uint8)
    new = worker_weights[: old.nbytes].view(old.dtype)
    kernels = kernels_for(size)
    advance = float32_base.advance if old.dtype.kind == "f" else kernels.advance
    for part in _blocks(weights):
        at = _groups(part)
        step = scratch(np.float32, len(scales[at]) * SHARING)
        kernels.decode(scales[at], codes[at], step.reshape(-1, SHARING))
        advance(old[part], step[: part.stop - part.start], new[part])
    worker_weights[old.nbytes :] = np.frombuffer(difference[cut:], np.uint8)
    return worker_weights.data


def implied_rest(worker_weights: memoryview, difference: memoryview, size: int, exact: int = 0) -> memoryview:
    """Return the part of a `difference` that was lost when its result was rounded to `worker_weights`.

    As a second half, it leaves Θ with the difference's quantization error, which is 1/14 of the step and of
    bfloat16's rounding error at most. The previous copy is recovered by subtraction, so that workers need not keep
    it. That fails for a weight that is at or has passed a power of two, which then has the precision of bfloat16.
    """
    weights = size - exact
    kernels = kernels_for(size)
    scales, codes = linear_parts(np.frombuffer(difference, np.uint8, linear_bytes(weights, _BITS)), weights, _BITS)
    new = np.frombuffer(worker_weights, "<u2", weights)
    rest = np.empty(weights, "<u2")
    for part in _blocks(weights):
        at = _groups(part)
        count = part.stop - part.start
        step = scratch(np.float32, len(scales[at]) * SHARING)
        kernels.decode(scales[at], codes[at], step.reshape(-1, SHARING))
        step = step[:count]
        old = widened(new[part], scratch(np.float32, count, "old"))
        with np.errstate(all="ignore"):
            bits = np.subtract(old, step, out=old).view(np.uint32)
            bits += _HALF - 1  # Ties go toward zero, because the addition rounded them away from it.
            bits &= np.uint32(0xFFFF0000)
            step += old
        kernels.residual(step, new[part], rest[part])
    return rest.view(np.uint8).data


def lack(theta: Float32, worker_weights: memoryview, exact: int = 0, *, map_blocks: MapBlocks = map) -> memoryview:
    """Return the residual Θ − `worker_weights`, for a Θ from `differ` or `complete`."""
    size = theta.size - exact
    held = _rounded_part(worker_weights, theta.size, exact)
    made = np.empty(size, "<u2")
    kernels = kernels_for(theta.size)
    residual = kernels.residual_float32 if held.dtype.kind == "f" else kernels.residual
    run_blocks(map_blocks, lambda part: residual(theta[part], held[part], made[part]), _blocks(size))
    return made.view(np.uint8).data


def complete(worker_weights: memoryview, lacking: memoryview, size: int, exact: int = 0) -> Float32:
    """Θ from its two halves, bit for bit. `UnusablePayload` for other lengths."""
    weights = size - exact
    _check_halves(worker_weights, lacking, size, exact, codec_of(worker_weights, size, exact))
    held = _rounded_part(worker_weights, size, exact)
    combine = float32_base.combine if held.dtype.kind == "f" else kernels_for(size).combine
    rest = np.frombuffer(lacking, "<u2")
    theta = np.empty(size, np.float32)
    for part in _blocks(weights):
        combine(held[part], rest[part], theta[part])
    theta[weights:] = np.frombuffer(worker_weights, "<f4", exact, offset=held.nbytes)
    return theta


def _blocks(size: int) -> list[slice]:
    return [slice(*span) for span in spans(0, size)]


def _groups(block: slice) -> slice:
    return slice(block.start // SHARING, -(-block.stop // SHARING))
