"""In a script's job, H falls below 8 as far as the links, the host and the workers allow."""

from dataclasses import replace

import pytest

from anabranch.orchestrator.core.status.view import view
from tests.support.core.job_fleet import Fleet

FRAGMENTS, WORKERS = 8, 3


def started(step_s=2.0, link_s=0.05, merge_s=0.05, **settings):
    """Three workers whose steps vary, and end at different times."""
    fleet = Fleet(1000, 2 * WORKERS, layers=FRAGMENTS, **settings)
    fleet.world.merge_s = [merge_s] * FRAGMENTS
    for index in range(WORKERS):
        worker = fleet.join(f"w{index}", 1 / step_s / WORKERS, least=2, grain=2, noise=0.1)
        worker.up_s = worker.down_s = link_s
        fleet.world.engine.elapse(step_s / WORKERS)
    fleet.world.engine.elapse(8 * step_s)
    return fleet


def merges(fleet, seconds):
    """Return the number of updates in each merge of the next `seconds`."""
    found = []
    fleet.world.on_merged = lambda merged: found.append(sum(verdict.applied for verdict in merged.verdicts))
    fleet.world.engine.elapse(seconds)
    return found


@pytest.mark.parametrize(
    ("step_s", "given", "steps"),
    [
        (2.0, {}, 1),
        (2.0, {"link_s": 0.3}, 2),
        (2.0, {"merge_s": 1.0}, 3),
        (0.5, {}, 2),
        (0.1, {"link_s": 0.0, "merge_s": 0.01}, 8),
        (2.0, {"job": {"min_inner_steps": 4}}, 4),
        (2.0, {"rounds": {"inner_steps": 8}}, 8),
    ],
)
@pytest.mark.slow
def test_h_settles_within_a_few_steps_and_every_merge_has_all_workers(step_s, given, steps):
    fleet = started(step_s, **given)
    changes, found = fleet.events("set"), merges(fleet, 12 * step_s)
    assert (fleet.world.state.inner_steps, fleet.events("set")) == (steps, changes)
    assert 12 * FRAGMENTS / len(found) == pytest.approx(steps, rel=0.3)
    assert set(found) == {WORKERS}


@pytest.mark.slow
@pytest.mark.parametrize("steps", [2, 3])
def test_h_holds_although_steps_end_at_different_times(steps):
    fleet = started(job={"min_inner_steps": steps})
    measured = 30 * FRAGMENTS / len(merges(fleet, 30 * 2.0))
    assert measured == pytest.approx(steps, rel=0.04)


@pytest.mark.slow
def test_waiting_for_the_end_of_a_long_step_is_not_a_missing_quorum():
    world, phases = started(step_s=12.0).world, set()
    for _ in range(30):
        world.engine.elapse(1.0)
        phases.add(view(world.state, world.now)["phase"])
    assert (world.state.inner_steps, phases) == (1, {"training"})


@pytest.mark.slow
@pytest.mark.parametrize(("cost_s", "steps"), [(0.08, 2), (0.6, 8)])
def test_h_rises_while_synchronizing_costs_more_than_it_buys(monkeypatch, cost_s, steps):
    fleet = started()
    honest = fleet.world._vitals

    def slowed(worker):
        vitals, cycles = honest(worker), sum(worker.ledger.report()["adopted"]) / FRAGMENTS
        return replace(vitals, life_s=vitals.life_s + cost_s * cycles)

    monkeypatch.setattr(fleet.world, "_vitals", slowed)
    fleet.world.engine.elapse(80)
    assert fleet.world.state.inner_steps == steps
    monkeypatch.undo()
    fleet.world.engine.elapse(400)
    assert fleet.world.state.inner_steps == 1


@pytest.mark.slow
def test_a_worker_whose_downloads_hang_delays_rounds_only_to_the_usual_h():
    fleet = started()
    fleet.world.workers[0].fetching = 0
    fleet.world.engine.elapse(4)
    assert len(merges(fleet, 2.0 * 17)) >= 2 * FRAGMENTS


@pytest.mark.slow
def test_transfers_share_a_simulated_link():
    fleet = started(link_s=5.0, rounds={"inner_steps": 8})
    assert 0 < sum(merges(fleet, 100)) <= WORKERS * (100 / 5.0 + 1)
