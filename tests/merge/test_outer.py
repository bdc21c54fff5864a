"""The outer optimizer against the reference, and bit for bit against its documented order of operations."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pytest

from anabranch.errors import SpecError
from anabranch.merge import _blocks
from anabranch.merge._blocks import Float32
from anabranch.merge.average import MergeRules
from anabranch.merge.fragments import Fragment, TensorSpec
from anabranch.merge.merger import Merger
from anabranch.merge.outer import OuterOptimizer
from tests.support.merge_reference import Nesterov


def vectors(seed: int, count: int, size: int) -> list[Float32]:
    rng = np.random.default_rng(seed)
    return [rng.standard_normal(size).astype(np.float32) for _ in range(count)]


def step(
    theta: Float32, buf: Float32 | None, gradient: Float32, lr: float = 0.7, momentum: float = 0.9, **options: Any
) -> tuple[Float32, Float32]:
    """One with momentum."""
    new_theta, new_buf = OuterOptimizer(lr, momentum).step(theta, buf, gradient, **options)
    assert new_buf is not None
    return new_theta, new_buf


def test_golden_trajectory_by_hand() -> None:
    theta, buf = step(np.array([1.0], np.float32), None, np.array([0.5], np.float32), 0.5, 0.5)
    assert (theta[0], buf[0]) == (0.625, 0.5)  # 1 - 0.5 * (0.5 + 0.5 * 0.5)
    theta, buf = step(theta, buf, np.array([-0.25], np.float32), 0.5, 0.5)
    assert (theta[0], buf[0]) == (0.75, 0.0)  # buf 0.25 - 0.25; 0.625 + 0.5 * 0.25
    theta, buf = step(theta, buf, np.array([1.0], np.float32), 0.5, 0.5)
    assert (theta[0], buf[0]) == (0.0, 1.0)


@pytest.mark.parametrize(("lr", "momentum"), [(0.7, 0.9), (0.7, 0.5), (1.0, 0.0)])
def test_golden_trajectory_of_many_steps(lr: float, momentum: float) -> None:
    start, *gradients = vectors(4, 51, 40)
    outer, wanted = OuterOptimizer(lr, momentum), Nesterov(start.tolist(), lr, momentum)
    theta, buf = start, None
    for gradient in gradients:
        theta, buf = outer.step(theta, buf, gradient)
        wanted.step(gradient.tolist())
    np.testing.assert_allclose(theta, wanted.theta, rtol=1e-4, atol=1e-4)
    if momentum:
        assert buf is not None
        np.testing.assert_allclose(buf, wanted.buf, rtol=1e-4, atol=1e-4)
    else:
        assert buf is None


def test_the_order_of_operations_is_the_documented_one() -> None:
    theta, buf, g = vectors(9, 3, _blocks.BLOCK + 33)
    lr, mu = np.float32(0.7), np.float32(0.9)
    new_theta, new_buf = step(theta, buf, g)
    assert new_buf.tobytes() == (mu * buf + g).tobytes()
    assert new_theta.tobytes() == (theta - lr * (g + mu * new_buf)).tobytes()
    assert new_theta.dtype == new_buf.dtype == np.float32


def test_no_momentum_yet_means_zeros() -> None:
    theta, g = np.array([1, -2, 0], np.float32), np.array([-0.0, 3, 0.0], np.float32)
    for one, other in zip(step(theta, None, g), step(theta, np.zeros_like(theta), g), strict=True):
        assert one.tobytes() == other.tobytes()


def test_threads_do_not_change_a_bit_and_inputs_stay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_blocks, "TASK", 1)
    inputs = vectors(6, 3, 4 * _blocks.BLOCK + 1)
    before = [array.tobytes() for array in inputs]
    theta, buf, g = inputs
    wanted = [array.tobytes() for array in step(theta, buf, g)]
    for threads in (1, 2, 4):
        with ThreadPoolExecutor(threads) as pool:
            result = step(theta, buf, g, map_blocks=pool.map)
        assert [array.tobytes() for array in result] == wanted
    assert [array.tobytes() for array in inputs] == before


def test_no_step_is_made_behind_the_weights() -> None:
    theta, buf, g = vectors(3, 3, 40)
    stepped = step(theta, buf, g)
    moved, speed = step(theta, buf, g, weights=30)
    np.testing.assert_array_equal(moved[30:], (theta - g)[30:])
    assert not speed[30:].any()
    np.testing.assert_array_equal(moved[:30], stepped[0][:30])
    np.testing.assert_array_equal(speed[:30], stepped[1][:30])


def test_overflow_is_silent_and_visible() -> None:
    huge = np.array([3e38], np.float32)
    theta, buf = step(-huge, huge, huge)
    assert np.isinf(theta).all()
    assert np.isinf(buf).all()
    tiny = OuterOptimizer(1e-38, 0.9).begin(np.zeros(1, np.float32), huge)
    tiny(0, huge.copy())
    assert not tiny.finite, "a momentum that is not finite shows however short the step is"


@pytest.mark.parametrize("lr", [0.0, -1.0, float("nan"), float("inf")])
def test_impossible_lr(lr: float) -> None:
    with pytest.raises(SpecError, match=r"outer\.lr"):
        OuterOptimizer(lr, 0.9)


@pytest.mark.parametrize("momentum", [-0.1, 1.0, float("nan")])
def test_impossible_momentum(momentum: float) -> None:
    with pytest.raises(SpecError, match=r"outer\.momentum"):
        OuterOptimizer(0.7, momentum)


def test_mismatched_inputs() -> None:
    a, b = np.zeros(3, np.float32), np.zeros(4, np.float32)
    for theta, buf, gradient in ((a, None, b), (a, b, a), (np.zeros(3), None, a)):
        with pytest.raises(ValueError, match=r"expected flat float32 vectors with the shape"):
            OuterOptimizer(0.7, 0.9).step(theta, buf, gradient)


@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_a_step_knows_whether_all_of_it_is_finite(momentum: float) -> None:
    theta = np.array([0, -3e38, 0], np.float32)
    for gradient, finite in ((0, True), (1e38, False)):
        under_way = OuterOptimizer(1.0, momentum).begin(theta, None)
        under_way(0, np.full(3, gradient, np.float32))
        assert under_way.finite == finite


@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_a_merge_that_leaves_float32_gives_no_version(momentum: float) -> None:
    merger, fragment = Merger(MergeRules(), OuterOptimizer(1.0, momentum)), Fragment(0, (TensorSpec("t", (3,)),))
    theta = np.array([0, -3e38, 0], np.float32)
    for delta, comes in ((1.0, True), (1e38, False)):
        found = merger.advance(fragment, theta, None, [np.full(3, delta, np.float32)], [1.0])
        assert isinstance(found, str) is not comes
