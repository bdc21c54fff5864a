"""Many workers that merge rarely train larger parts of the batch."""

from statistics import mode

import pytest

from anabranch.orchestrator.core.status.diagnosis import findings
from tests.support.core.job_fleet import Fleet

SLOW, FAST = 3.0, 0.01  # seconds for each of two fragments. An eighth of the batch takes a second.


def started(workers=8, link_s=SLOW, averaged=True, least=1, steps=60, rounds=None, **job):
    fleet = Fleet(steps, 24, rounds=rounds or {}, job={"spares": False, **job})
    fleet.recipe = fleet.recipe.model_copy(update={"averaged": averaged})
    for number in range(workers):
        fleet.join(f"w{number}", 1 / 8, least=least, noise=0.05)
    set_links(fleet, link_s)
    return fleet


def set_links(fleet, link_s):
    for worker in fleet.world.workers:
        worker.up_s = worker.down_s = worker.learner.upload_s = link_s


def part_after(fleet, seconds):
    fleet.world.engine.elapse(seconds)
    return mode(fleet.world.state.job.batches.values())


def notices(fleet):
    return [said for said in fleet.events("job") if "larger parts" in said]


@pytest.mark.slow
def test_eight_workers_on_slow_links_train_quarters_and_make_the_recipes_progress():
    fleet = started(steps=120)
    assert 4.5 < 8 * fleet.finish() < 6.2
    assert {mode(size for size, _ in script.steps) for script in fleet.scripts.values()} == {6}
    assert [script.progress for script in fleet.scripts.values()] == pytest.approx([120] * 8, rel=0.1)
    assert 1.4 < len(fleet.trained) / (120 * 24) < 1.55, "√2, and twice the examples until the stride is earned"
    [said] = notices(fleet)
    assert "2 times the script's batch" in said


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "inner_steps", "part"), [(2, 24, 12), (4, 8, 6), (4, 12, 8)])
def test_fewer_workers_train_if_the_user_has_fixed_a_long_interval(workers, inner_steps, part):
    fleet = started(workers, FAST, steps=200, rounds={"inner_steps": inner_steps}, spares=True)
    assert part_after(fleet, 40) == part


def test_the_last_worker_trains_the_recipes_batch_without_a_discount():
    fleet = started()
    assert part_after(fleet, 35) == 6
    for worker in fleet.world.workers[1:]:
        worker.over = True
    assert (part_after(fleet, 30), fleet.world.state.job.discount) == (24, 1)


@pytest.mark.parametrize(
    ("given", "part"),
    [
        ({"link_s": FAST}, 3),
        ({"steps": 10_000}, 3),
        ({"least": 12}, 12),
        ({"exact_epochs": True}, 3),
        ({"averaged": False}, 3),
    ],
)
@pytest.mark.slow
def test_other_fleets_keep_their_parts(given, part):
    fleet = started(**given)
    assert (part_after(fleet, 35), notices(fleet)) == (part, [])


@pytest.mark.slow
def test_the_parts_shrink_again_once_the_links_are_fast():
    fleet = started(steps=400)
    assert part_after(fleet, 35) == 6
    set_links(fleet, FAST)
    assert (part_after(fleet, 100), len(notices(fleet))) == (3, 1)


@pytest.mark.slow
def test_the_setting_that_the_notice_names_restores_the_parts():
    fleet = started()
    assert part_after(fleet, 35) == 6
    assert notices(fleet)[0].endswith("job.exact_epochs=true")
    state = fleet.world.state
    state.spec = state.spec.changed("job.exact_epochs", True)
    assert (part_after(fleet, 2), state.job.discount) == (3, 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("given", "warns"),
    [
        ({}, False),
        ({"exact_epochs": True}, True),
        ({"exact_epochs": True, "steps": 10_000}, False),
        ({"rounds": {"inner_steps": 16}}, True),
    ],
)
def test_the_host_warns_only_of_a_drift_that_remains(given, warns):
    world, kinds = started(**given).world, set()
    for _ in range(140):
        world.engine.elapse(0.25)
        kinds |= {finding.kind for finding in findings(world.state, world.now)}
    assert ("rare merges" in kinds) == warns


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "link_s", "part"), [(8, 3.0, 6), (8, 8.0, 24), (3, 20.0, 16)])
def test_parts_grow_until_slow_links_allow_a_short_interval(workers, link_s, part):
    fleet = started(workers, link_s, steps=100)
    assert part_after(fleet, 60) == part
    assert notices(fleet)
