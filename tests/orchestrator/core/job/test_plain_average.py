"""A new job of a script takes the plain average of its updates, and a stored one keeps its rules."""

from functools import partial

import numpy as np
import pytest

from anabranch.merge.next_version import VersionData, next_version
from anabranch.model import layout_for, merger_for
from anabranch.spec import RunSpec
from tests.support.core.job_fleet import Fleet


@pytest.mark.parametrize("plain", [True, False])
@pytest.mark.parametrize(("sizes", "averaged"), [([1], True), ([1], False), ([1, 1, 20], True)])
def test_only_a_plain_job_gets_the_mean_of_its_updates(plain, sizes, averaged):
    [fragment] = layout_for(RunSpec(), [("weight", [8, 8])]).fragments
    draws = np.random.default_rng(0)
    deltas = [size * draws.standard_normal(64, dtype=np.float32) for size in sizes]
    merge = partial(next_version, merger_for(RunSpec()), fragment, VersionData(0 * deltas[0]), broadcast="fp32")
    version = merge(deltas, [1] * len(deltas), averaged=averaged, plain=plain)
    assert np.allclose(-version.theta, np.mean(deltas, 0), atol=1e-5) == plain


def movement(train, workers, *, plain):
    """Return how far the two rows of the weight have moved. `train` gets a worker's number, weight and progress."""
    fleet = Fleet(steps=80, batch=workers, rounds={"inner_steps": 2, "fragments": 2}, workers={"codec": "fp32"})
    fleet.recipe = fleet.recipe.model_copy(update={"averaged": True, "plain": plain})
    before = max(fleet.world.theta, key=len).copy()

    def step(number, _positions, done, _boost):
        return train(number, fleet.scripts[f"w{number}"].model[0].weight.data, done), 1.0

    for number in range(workers):
        fleet.join(f"w{number}")
        fleet.world.sharing[f"w{number}"].train = partial(step, number)
    fleet.world.train()
    return (max(fleet.world.theta, key=len) - before)[::2]


@pytest.mark.parametrize(("plain", "share"), [(True, 0.5), (False, 0.9)])
def test_a_plain_job_does_not_count_the_tokens_a_second_time(plain, share):
    def train(number, weight, _):
        weight[number] += 0.01
        return 10 if number else 90

    moved = movement(train, 2, plain=plain)
    assert moved[0] / moved.sum() == pytest.approx(share, abs=0.03)


@pytest.mark.parametrize(("plain", "expected"), [(True, 0.1), (False, 0)])
def test_a_difficult_example_still_counts_once_the_others_are_learned(plain, expected):
    difficult = [0.4]

    def train(number, weight, done):
        weight[0] += 0.5 if done < 0.1 else 0.005
        if done > 0.85 and difficult:
            weight[1] -= difficult.pop()
        return 1

    assert -movement(train, 4, plain=plain)[1] == pytest.approx(expected, abs=0.01)
