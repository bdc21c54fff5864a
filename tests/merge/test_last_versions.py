"""A job's last versions follow from their differences, and stay close to the exact ones."""

import numpy as np
import pytest

from anabranch.merge import kernels
from anabranch.merge.fragments import Fragment, TensorSpec
from anabranch.merge.next_version import VersionData, next_version
from anabranch.merge.version_parts import implied_rest, lack, split, widened
from anabranch.model import merger_for
from anabranch.spec import parse_spec

FRAGMENT = Fragment(0, (TensorSpec("weights", (200_001,)), TensorSpec("mean", (5,), "statistic")))
SIZE, EXACT = FRAGMENT.size, FRAGMENT.exact


def versions(step, theta=None, broadcast="int4"):
    weights, delta = np.random.default_rng(0).standard_normal((2, SIZE), np.float32)
    old = VersionData(0.05 * weights if theta is None else theta)
    arguments = merger_for(parse_spec({})), FRAGMENT, old, [step * delta], [1.0]
    return old, *(next_version(*arguments, broadcast=broadcast, last=last) for last in (False, True))


@pytest.mark.parametrize("step", [0.0, 1e-6, 1e-4, 1e-2, 1.0])
def test_a_worker_computes_the_second_half_of_a_last_version_with_either_kernels(step, monkeypatch):
    _, exact, last = versions(step)
    assert (last.worker_weights, last.difference) == (exact.worker_weights, exact.difference)
    stored = lack(last.theta, last.worker_weights, EXACT)
    assert implied_rest(last.worker_weights, last.difference, SIZE, EXACT) == stored
    monkeypatch.setattr(kernels, "COMPILED_FROM", 0)
    assert implied_rest(last.worker_weights, last.difference, SIZE, EXACT) == stored


@pytest.mark.parametrize("step", [0.0, 1e-6, 1e-4, 1e-2])
def test_it_is_off_by_a_small_part_of_the_step_and_of_the_rounding_to_bfloat16(step):
    old, exact, last = versions(step)
    copy = widened(np.frombuffer(split(old.theta, EXACT)[0], "<u2", SIZE - EXACT))
    error, gap = (np.linalg.norm(exact.theta[:-EXACT] - other) for other in (last.theta[:-EXACT], copy))
    assert 0 < error < 0.2 * gap
    np.testing.assert_array_equal(last.theta[-EXACT:], exact.theta[-EXACT:])


def test_an_update_far_below_the_spacing_of_bfloat16_survives():
    old, exact, last = versions(1e-7, np.full(SIZE, 0.5, np.float32))
    assert np.linalg.norm(last.theta - exact.theta) < 0.2 * np.linalg.norm(exact.theta - old.theta)


@pytest.mark.parametrize("broadcast", ["bf16", "fp32"])
def test_without_differences_nothing_is_rounded(broadcast):
    _, exact, last = versions(1e-3, broadcast=broadcast)
    np.testing.assert_array_equal(last.theta, exact.theta)
