"""An element that no worker has changed stays as it is, whatever the rule, the codec and the broadcast."""

from typing import get_args

import numpy as np
import pytest

from anabranch.merge.average import MergeRules
from anabranch.merge.codecs import encode
from anabranch.merge.fragments import Fragment, TensorSpec
from anabranch.merge.merger import Merger
from anabranch.merge.names import Codec, Rule
from anabranch.merge.next_version import VersionData, next_version
from anabranch.merge.outer import OuterOptimizer
from anabranch.merge.packed import open_update

SMALL = {"square": (24, 24), "up": (64, 8), "down": (8, 64), "convolution": (8, 4, 3, 3), "experts": (2, 16, 16)}


def train(shapes, rule="lift", codec="int4", broadcast="int4", *, rounds=2, pruned=True, last=True):
    """Return the untrained elements before and after rounds of one and of two workers."""
    fragment = Fragment(0, tuple(TensorSpec(name, shape) for name, shape in shapes.items()))
    random = np.random.default_rng(0)
    trained = random.random(fragment.size) < 0.5
    theta = random.standard_normal(fragment.size, np.float32)
    if pruned:
        theta *= trained
    merger = Merger(MergeRules(matrix=rule, truncated=True), OuterOptimizer(0.7, 0.5))
    version = VersionData(theta)
    for number in range(rounds):
        changes = 0.01 * random.standard_normal((1 + number % 2, fragment.size), np.float32) * trained
        deltas = [open_update(codec, encode(codec, change), fragment.size) for change in changes]
        version = next_version(merger, fragment, version, deltas, [1.0] * len(deltas), broadcast=broadcast, last=last)
    assert (version.theta != theta)[trained].mean() > 0.9
    return theta[~trained], version.theta[~trained]


@pytest.mark.parametrize("rule", get_args(Rule))
@pytest.mark.parametrize("codec", get_args(Codec))
def test_pruned_weights_stay_zero(rule, codec):
    _, after = train(SMALL, rule, codec)
    assert not after.any()


@pytest.mark.parametrize("rule", ["lift", "orthogonal"])
def test_they_also_stay_zero_under_the_truncated_rules_and_with_packed_updates(rule):
    _, after = train({"large": (600, 900)}, rule)
    assert not after.any()


@pytest.mark.parametrize(
    ("broadcast", "last", "error"), [("fp32", True, 0), ("bf16", True, 0), ("int4", False, 2**-15)]
)
def test_frozen_weights_keep_the_precision_of_a_stored_version_and_do_not_drift(broadcast, last, error):
    before, after = train(SMALL, broadcast=broadcast, rounds=30, pruned=False, last=last)
    np.testing.assert_allclose(after, before, rtol=error, atol=0)
