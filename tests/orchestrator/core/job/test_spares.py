"""A job whose links allow too few merges trains on fewer workers, and keeps the others as spares."""

import pytest

from anabranch.engines import spares as notices
from benchmarks.quality import job_world
from tests.support.core.job_fleet import Fleet

SLOW, FAST = 15.0, 0.01  # seconds for each of two fragments


@pytest.fixture(autouse=True)
def _rare_polls(monkeypatch):
    monkeypatch.setattr(job_world, "POLL_S", 0.5)


def started(links, speeds=(0.7, 1.0, 0.7), steps=100, **settings):
    fleet = Fleet(steps, 8, **settings)
    for name, link_s, speed in zip("abc", links, speeds, strict=False):
        worker = fleet.join(name, speed, least=2, grain=2, noise=0.05)
        worker.up_s = worker.down_s = link_s
    fleet.world.engine.elapse(9)
    return fleet


def spares(fleet):
    state = fleet.world.state
    return "".join(state.members[number].name for number in state.job.spares)


@pytest.mark.slow
def test_the_fastest_worker_trains_whole_batches_and_the_host_says_why():
    fleet = started([SLOW] * 3)
    assert spares(fleet) == "ac"
    fleet.finish()
    [said] = fleet.events("spares")
    assert "3 workers would merge too rarely" in said
    assert "job.spares=false" in said
    assert fleet.trained == list(range(800))
    assert [size for size, _ in fleet.scripts["b"].steps].count(8) > 70


def test_a_brief_change_of_the_measurements_changes_nothing():
    fleet = started([SLOW] * 3)
    for link_s in (FAST, SLOW, FAST):
        for worker in fleet.world.workers:
            worker.up_s = worker.down_s = link_s
        fleet.world.engine.elapse(12)
    assert len(fleet.events("spares")) == 1


def test_only_the_worker_with_the_slow_link_is_a_spare():
    assert spares(started([FAST, FAST, SLOW])) == "c"


@pytest.mark.parametrize(
    "given",
    [
        {"links": [SLOW] * 3, "steps": 10_000},
        {"links": [SLOW] * 3, "job": {"spares": False}},
        {"links": [SLOW] * 3, "rounds": {"quorum": 2}},
        {"links": [FAST] * 2, "speeds": (1.0, 0.2)},
    ],
)
def test_all_workers_train(given):
    assert not started(**given).events("spares")


@pytest.mark.slow
@pytest.mark.parametrize("failure", ["dies", "hangs"])
def test_one_spare_takes_over(failure):
    fleet = started([SLOW] * 3)
    fleet.world.engine.elapse(40)
    if failure == "dies":
        fleet.world.workers[1].over = True
    else:
        fleet.world.sharing["b"].seconds = lambda items: 1e9
    fleet.finish()
    assert len(spares(fleet)) == 1
    assert len(fleet.events("spares")) == 2
    assert set(fleet.trained) == set(range(800))


@pytest.mark.slow
@pytest.mark.parametrize("change", ["setting", "links", "own data"])
def test_spares_train_again_and_every_worker_tells_its_user(change, monkeypatch):
    fleet, lines = started([SLOW] * 2, steps=200), []
    world, told = fleet.world, [notices.SpareNotice(), notices.SpareNotice()]
    monkeypatch.setattr(notices, "show", lines.append)
    if change == "setting":
        world.state.spec = world.state.spec.changed("job.spares", False)
    world.state.members[1].shares_data = change != "own data"
    for _ in range(3):
        for notice, worker in zip(told, world.workers, strict=True):
            notice.update(world.status, worker.incarnation)
            worker.up_s = worker.down_s = FAST if change == "links" else SLOW
        world.engine.elapse(25 if change == "links" else 1)
    assert len(world.state.job.batches) == 2
    for line, words in zip(lines, ["This worker is a spare", "This worker trains", "no longer a spare"], strict=True):
        assert words in line


@pytest.mark.slow
def test_fewer_workers_train_where_even_whole_batches_would_end_worse():
    fleet = Fleet(600, 8)
    fleet.recipe = fleet.recipe.model_copy(update={"averaged": True})
    for name in "abcdefgh":
        worker = fleet.join(name, noise=0.05)
        worker.up_s = worker.down_s = 3.0
    fleet.world.engine.elapse(25)
    assert len(spares(fleet)) == 3
    assert ["end with a worse model" in said for said in fleet.events("spares")] == [True]
