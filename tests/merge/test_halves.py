"""What was split is joined bit for bit, and members get the nearest bfloat16."""

from __future__ import annotations

import numpy as np
import pytest

from anabranch.errors import UnusablePayload
from anabranch.merge import _blocks
from anabranch.merge._blocks import Float32
from anabranch.merge.codecs import decode
from anabranch.merge.version_parts import join, split

ODD = [0.0, -0.0, 1e-45, -1e-45, 1.1754944e-38, 1.0, 1.00390625, -1.00390625, 1.01171875, 3.38e38, -3.38e38]


def vector(size: int) -> Float32:
    made: Float32 = np.random.default_rng(size).standard_normal(size).astype(np.float32)
    made[: len(ODD)] = ODD[:size]
    return made


@pytest.mark.parametrize("exact", [0, 1, 7])
@pytest.mark.parametrize("size", [7, 40, _blocks.BLOCK + 9])
def test_both_halves_are_the_whole(size: int, exact: int) -> None:
    theta = vector(size)
    members, rest = split(theta, exact)
    assert join(members, rest, size, exact).tobytes() == theta.tobytes()
    given = decode("bf16", members, size, exact)
    off = np.abs(given[: size - exact] - theta[: size - exact])
    assert (off <= np.abs(theta[: size - exact]) * 2.0**-8 + 1e-40).all()
    assert given[size - exact :].tobytes() == theta[size - exact :].tobytes()


def test_other_lengths_are_refused() -> None:
    members, rest = split(vector(40))
    with pytest.raises(UnusablePayload, match="do not match 41 elements"):
        join(members, rest, 41)
    with pytest.raises(UnusablePayload, match="do not match 40 elements"):
        join(members, rest[:-2], 40)
