"""A trainer that sends fragments during its backward pass still ends with the weights of the script alone."""

import pytest

from tests.support.tiers import for_release

pytestmark = [pytest.mark.timeout(300), pytest.mark.long]


@pytest.mark.parametrize("script", ["script", *for_release("lightning_script")])
def test_early_fragments_have_their_weights_and_end_once_the_script_changes_one(script, fleet_of):
    """The parts of three workers end within micro-batches, so their last pieces have weights below 1."""
    fleet = fleet_of(script, model="regression", optimizer="sgd", steps=40, fragment_elements=320, reenters_at=30)
    fleet.start_together(**{name: {"example_s": 0.004} for name in "abc"})
    results = fleet.expect_the_model_of_the_script_alone(*"abc")
    assert max(sum(step < 30 for step in result.early) for result in results) > 10
    assert max(sum(step >= 30 for step in result.early) for result in results) == 1
