"""Each step of a job moves its model once, however late its workers are. The fleet is simulated."""

import pytest

from tests.support.core.job_fleet import Fleet

STEPS = 400


def fleet_of(*names, **settings):
    fleet = Fleet(STEPS, layers=2, merge={"matrix": "auto"}, **settings)
    fleet.recipe = fleet.recipe.model_copy(update={"averaged": True})
    return fleet, [fleet.join(name) for name in names]


def movement(fleet):
    """Finish the job, and return how far its model has moved, relative to the script alone."""
    before = sum(theta.mean() for theta in fleet.world.theta)
    fleet.finish()
    return (sum(theta.mean() for theta in fleet.world.theta) - before) / len(fleet.world.theta) / (0.01 * STEPS)


@pytest.mark.slow
@pytest.mark.parametrize("upload_s", [0.0, 0.4])
def test_a_worker_that_misses_rounds_does_not_move_the_model_too_far(upload_s):
    fleet, (_, late) = fleet_of("a", "b", rounds={"inner_steps": 8, "grace_cap_s": 0.05})
    late.up_s = upload_s
    assert movement(fleet) == pytest.approx(1, abs=0.04)


@pytest.mark.slow
def test_a_worker_that_adopts_versions_more_slowly_than_they_appear_is_still_merged():
    fleet, (_, slow) = fleet_of("a", "b", rounds={"inner_steps": 4})
    slow.down_s = 3.0
    merged = []
    fleet.world.engine.at(100.0, lambda: merged.append(fleet.world.state.members[2].account.applied[0]))
    assert movement(fleet) == pytest.approx(1, abs=0.06)
    assert merged[0] > 0.7 * 100 * fleet.recipe.batch
