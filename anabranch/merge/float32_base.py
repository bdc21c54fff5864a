"""The int4 differences of a run whose workers hold their base in float32.

An unchanged loop evaluates and saves the merged weights at every pause, so those must not be rounded to bfloat16.
Its workers therefore add each difference to a float32 base, which then needs no further download. Its error is at
most 1/14 of the last step, however large the weights are, and the next difference corrects that.

`version_parts.py` calls these functions for each block, in place of the kernels of the same names.
"""

from __future__ import annotations

from types import ModuleType

import numpy as np

from anabranch.merge._blocks import Float32, scratch
from anabranch.merge.codecs import SHARING, widened
from anabranch.merge.kernels.plain import Codes, Halves


@np.errstate(all="ignore")
def quantize_step(
    kernels: ModuleType, old: Float32, theta: Float32, scales: Halves, codes: Codes, new: Float32
) -> bool:
    """Encode `theta` − `old` as int4, add that to `old`, and round `theta` to `new` plus a bfloat16 residual.

    Return whether `theta` is still finite.
    """
    gaps = scratch(np.float32, len(scales) * SHARING, "gaps")
    np.subtract(theta, old, out=gaps[: theta.size])
    gaps[theta.size :] = 0
    groups = gaps.reshape(-1, SHARING)
    kernels.encode(groups, scales, codes, scratch(np.float32, gaps.size, "codes").reshape(groups.shape))
    kernels.decode(scales, codes, groups)
    return bool(kernels.advance_float32(old, gaps[: theta.size], theta, new))


@np.errstate(all="ignore")
def advance(old: Float32, step: Float32, new: Float32) -> None:
    np.add(old, step, out=new)


@np.errstate(all="ignore")
def combine(base: Float32, rest: Halves, out: Float32) -> None:
    np.add(base, widened(rest, out), out=out)
