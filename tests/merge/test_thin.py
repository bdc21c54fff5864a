"""Thin matrices are lifted in stacks, with the result of the general rule."""

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from anabranch.merge import average, thin
from anabranch.merge.average import MergeRules, merge_fragment
from anabranch.merge.codecs import encode
from anabranch.merge.fragments import Fragment, TensorSpec
from anabranch.merge.packed import PackedUpdate

SHAPES = [(8, 96), (96, 8), (5,), (16, 16)] * 4
FRAGMENT = Fragment(0, tuple(TensorSpec(f"t{number}", shape) for number, shape in enumerate(SHAPES)))


def matrices(flat):
    return [flat[start:stop].reshape(tensor.shape) for tensor, start, stop in FRAGMENT.segments]


def updates(workers, case):
    """Each thin matrix has four strong directions of distinct strength, which the workers may contest."""
    generator = np.random.default_rng(0)
    theta, *deltas = generator.standard_normal((1 + workers, FRAGMENT.size), np.float32)
    for number, shape in enumerate(SHAPES):
        if len(shape) == 2:
            left, right = (np.linalg.qr(generator.standard_normal((side, 4)))[0] for side in shape)
            for worker, delta in enumerate(deltas):
                signs = [1, 1, -0.5 if case == "contested" and worker else 1, 1]
                matrices(delta)[number] += (left * [40, 70, 160, 220] * signs) @ right.T
    for delta in deltas:
        wide, tall = matrices(delta)[:2]
        for matrix, weights in zip((wide, tall), matrices(theta), strict=False):
            if case == "quiet rows":
                matrix[:3] *= 1e-3
            elif case == "decayed rows":
                matrix[:3] = 10 * weights[:3]
            elif case == "few rows":
                matrix[6:] = 0
            matrix *= {"zero": 0, "tiny": 1e-15, "huge": 1e15}.get(case, 1)
    return theta, deltas


def merged(theta, deltas, stacked, **options):
    with pytest.MonkeyPatch.context() as patch:
        if not stacked:
            patch.setattr(average, "is_thin", lambda tensor: False)
        weights = range(1, 1 + len(deltas))
        return merge_fragment(FRAGMENT, deltas, weights, MergeRules("lift"), theta=theta, **options)


@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize(
    "case", ["plain", "contested", "quiet rows", "decayed rows", "few rows", "zero", "tiny", "huge"]
)
def test_a_stack_gets_the_result_of_the_general_rule(workers, case):
    theta, deltas = updates(workers, case)
    ours, general = (matrices(merged(theta, deltas, stacked)) for stacked in (True, False))
    for one, other in zip(ours, general, strict=True):
        np.testing.assert_allclose(one, other, rtol=0, atol=1e-3 * np.abs(other).max())


def test_only_matrices_with_too_few_trained_rows_need_the_general_rule(monkeypatch):
    general, transform = [], average.transform
    monkeypatch.setattr(
        average, "transform", lambda tensor, *rest: (general.append(tensor), transform(tensor, *rest))
    )
    merged(*updates(2, "quiet rows"), stacked=True)
    assert [tensor.name for tensor in general if thin.is_thin(tensor)] == ["t0"]


def test_threads_and_the_size_of_a_stack_change_no_bit(monkeypatch):
    theta, deltas = updates(2, "contested")
    packed = [PackedUpdate(encode("int4", delta), FRAGMENT.size, 0) for delta in deltas]
    expected = merged(theta, [update[:] for update in packed], True)
    monkeypatch.setattr(average, "STACK", 2 * 8 * 96)
    with ThreadPoolExecutor(3) as threads:
        assert merged(theta, packed, True, map_blocks=threads.map).tobytes() == expected.tobytes()
