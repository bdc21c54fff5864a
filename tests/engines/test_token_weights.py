"""Short examples keep the share of the gradient that they have in the script's whole batches."""

import numpy as np
import pytest

from anabranch.engines.job_worker.token_weights import TokenWeights


def batches(order):
    """A quarter of the examples have fewer than ten tokens."""
    draws = np.random.default_rng(0)
    lengths = np.where(draws.random(1600) < 0.25, draws.integers(2, 10, 1600), draws.integers(30, 300, 1600))
    if order == "falling":
        lengths = np.sort(lengths.reshape(-1, 400))[:, ::-1]
    if order == "buckets":
        lengths = draws.permutation(np.sort(lengths).reshape(-1, 8))
    return lengths.reshape(-1, 8)


@pytest.mark.parametrize("order", ["shuffled", "falling", "buckets"])
@pytest.mark.parametrize("items", [1, 4])
def test_the_tokens_of_short_examples_weigh_as_much_as_alone(order, items):
    lengths = batches(order)
    weights = TokenWeights()
    shared = 0.0
    for number, part in enumerate(lengths.reshape(-1, items)):
        weight = weights.weigh(part.sum(), items, number * items, 8)
        shared += weight * items / 8 * part[part < 10].sum() / part.sum()
    alone = ((lengths * (lengths < 10)).sum(1) / lengths.sum(1)).sum()
    assert shared == pytest.approx(alone, rel=0.12)


def test_equal_lengths_and_whole_batches_need_no_factor():
    weights = TokenWeights()
    assert {weights.weigh(14, 2, position, 8) for position in range(0, 64, 2)} == {1}
    assert weights.weigh(999, 8, 64, 8) == 1


def test_parts_without_tokens_have_a_finite_weight():
    weights = TokenWeights()
    assert [weights.weigh(tokens, 1, position, 2) for position, tokens in enumerate([0, 0, 5, 0])] == [1, 1, 2, 0]
