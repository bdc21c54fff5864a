"""A version after the other: the merge and its outer step in one pass over the parameters."""

from __future__ import annotations

from typing import get_args

import numpy as np
import pytest

from anabranch.merge.average import RADIAL_FROM, MergeRules, Rule, merge_fragment
from anabranch.merge.fragments import Fragment, TensorSpec
from anabranch.merge.merger import Merger
from anabranch.merge.outer import OuterOptimizer

FRAGMENT = Fragment(
    0, (TensorSpec("matrix", (32, 48)), TensorSpec("vector", (RADIAL_FROM,)), TensorSpec("few", (3,)))
)


def deltas(*lengths: float) -> list[np.ndarray]:
    rng = np.random.default_rng(3)
    made = [rng.standard_normal(FRAGMENT.size).astype(np.float32) for _ in lengths]
    return [np.float32(length / np.linalg.norm(delta)) * delta for length, delta in zip(lengths, made, strict=True)]


@pytest.mark.parametrize("rule", get_args(Rule))
def test_every_parameter_takes_the_outer_step(rule):
    rules, outer = MergeRules(rule, rule), OuterOptimizer(0.7, 0.9)
    theta, momentum = deltas(3.0, 1.0)
    found = Merger(rules, outer).advance(FRAGMENT, theta, momentum, deltas(1.0, 2.0, 4.0), [1.0, 2.0, 3.0])
    gradient = merge_fragment(FRAGMENT, deltas(1.0, 2.0, 4.0), [1.0, 2.0, 3.0], rules)
    for one, other in zip(found, outer.step(theta, momentum, gradient), strict=True):
        np.testing.assert_array_equal(one, other)


@pytest.mark.parametrize("rule", ["average", "radial"])
def test_one_update_that_is_fifty_times_as_long_hardly_lengthens_the_merge(rule):
    [direction] = deltas(1.0)
    parts = [np.float32(length) * direction for length in (1.0, 1.0, 50.0)]
    assert np.linalg.norm(merge_fragment(FRAGMENT, parts, [1.0, 1.0, 1.0], MergeRules(rule, rule))) < 5


def test_pushes_are_bounded_in_a_version_too():
    rules, outer, weights = MergeRules("radial", "radial"), OuterOptimizer(1.0, 0.0), [1.0, 2.0]
    parts, theta = deltas(1.0, 50.0), np.zeros(FRAGMENT.size, np.float32)

    def step(bounded):
        made, momentum = Merger(rules, outer).advance(FRAGMENT, theta, None, parts, weights, bounded=bounded)
        assert momentum is None
        return made

    np.testing.assert_array_equal(
        step([False, True]), -merge_fragment(FRAGMENT, parts, weights, rules, bounded=[False, True])
    )
    assert np.linalg.norm(step([False, True])) < np.linalg.norm(step([])) / 5


def test_without_work_a_version_stays_what_it_is():
    theta, momentum = deltas(3.0, 1.0)
    merger = Merger(MergeRules(), OuterOptimizer(0.7, 0.9))
    assert merger.advance(FRAGMENT, theta, momentum, [], []) == (theta, momentum)
    assert merger.advance(FRAGMENT, theta, momentum, deltas(1.0), [0.0]) == "nothing to merge: all weights are zero"
