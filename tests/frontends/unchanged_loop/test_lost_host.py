"""The host and the lead worker are killed. The test then does the launcher's part of the move."""

import os
import signal
from types import SimpleNamespace

import pytest

from anabranch.errors import MemberRefused
from anabranch.frontends.unchanged_loop.link import LoopStatus
from anabranch.frontends.unchanged_loop.membership.moving import WeightsPosition, check_lost_batches
from anabranch.hook import host_move, marks
from anabranch.launch.ssh.remote import moving_scripts

pytestmark = pytest.mark.timeout(300)


def start(machines, names, loop="evaluated_odometer", loss="", **quirks):
    """Start the script alone, and on these machines. The first one leads."""
    machines.start("alone", loop)
    for name in names:
        folder = machines.folder / name
        (folder / "project").mkdir(parents=True)
        marks.add(str(folder), marks.RUNNING)
        machines.options = ["--own-folder", str(folder), "--group", "one"]
        machines.start(name, loop, loss, meets=names, **quirks)
        machines.until((machines.folder / f"{name}.joined").exists, f"{name} has joined")


def lose_host(machines, *workers):
    os.killpg(machines.host.child.pid, signal.SIGKILL)
    for name in workers:
        os.kill(machines.notes(name, "pid")[0], signal.SIGKILL)


def move(machines, survivors, number=1, *, is_planned=False):
    machines.start_other_host(number)
    reports = moving_scripts.survey(str(machines.folder), list(survivors), [number, is_planned])
    (machines.folder / "wake").touch()
    for rank, name in enumerate(sorted(survivors, key=reports.get, reverse=True)):
        destination = host_move.Destination(machines.host.url, rank == 0, len(survivors), number)
        host_move.direct(str(machines.folder / name), destination)
        machines.until(lambda: machines.host.status().get("job"), "the new host has the job")


def assert_trained_as_alone(machines, name):
    assert "continues on the new host" in machines.ends(name)
    machines.ends("alone")
    assert machines.notes(name, "odometer")[-1] == pytest.approx(machines.notes("alone", "odometer")[-1], rel=0.05)
    assert machines.has_learned(name)


@pytest.mark.release
def test_two_survivors_keep_their_training_and_divide_the_rest(machines):
    start(machines, "abc", waits_in_epoch=2)
    machines.until(lambda: all(machines.notes(name, "waits") for name in "bc"), "they evaluate other weights")
    lose_host(machines, "a")
    move(machines, "bc")
    for name in "bc":
        assert_trained_as_alone(machines, name)
    assert machines.notes("b", "weights") == machines.notes("c", "weights")
    shares = machines.host.status()["job"]["shares"]
    assert all(0.2 < shares[name] < 0.95 for name in "bc"), shares
    assert sum(shares.values()) > 0.9


@pytest.mark.release
def test_a_script_follows_a_second_move_although_it_has_never_reached_the_first_new_host(machines):
    start(machines, "ab", waits_in_epoch=2)
    machines.until(lambda: machines.notes("b", "waits"), "b evaluates")
    lose_host(machines, "a")
    moving_scripts.survey(str(machines.folder), ["b"], [1])
    host_move.direct(str(machines.folder / "b"), host_move.Destination(machines.host.url, True, 1, 1))
    (machines.folder / "wake").touch()
    move(machines, "b", number=2)
    assert_trained_as_alone(machines, "b")


@pytest.mark.release
def test_both_workers_keep_their_training_in_a_planned_move(machines):
    start(machines, "ab", waits_in_epoch=2)
    machines.until(lambda: all(machines.notes(name, "waits") for name in "ab"), "they evaluate")
    move(machines, "ab", is_planned=True)
    for name in "ab":
        assert_trained_as_alone(machines, name)


@pytest.mark.release
def test_the_only_survivor_ends_the_job_after_its_last_evaluation(machines):
    start(machines, "ab", waits_in_epoch=5)
    machines.until(lambda: machines.notes("b", "waits"), "b evaluates")
    lose_host(machines, "a")
    move(machines, "b")
    assert_trained_as_alone(machines, "b")


def test_a_spare_is_only_as_far_as_the_versions_that_it_has():
    link = SimpleNamespace(
        status=LoopStatus(), is_lockstep=False, has_weights=True, has_versions=lambda versions: versions <= (2,)
    )
    weights = WeightsPosition(link)
    for version in range(1, 6):
        link.status = LoopStatus(position=100 * version, versions=(version,))
        weights.update(100 * version)
    with pytest.raises(MemberRefused, match=r"at batch 500, .* those of batch 200"):
        check_lost_batches(500, weights.report.position)
    link.has_versions = lambda _: True
    weights.update(500)
    assert weights.report == host_move.WeightsReport(500, is_training=False)


def test_the_weights_of_a_worker_that_catches_up_are_ahead_of_its_script():
    link = SimpleNamespace(
        status=LoopStatus(position=300), is_lockstep=False, has_weights=True, has_versions=lambda _: True
    )
    weights = WeightsPosition(link)
    link.status = LoopStatus(position=320)
    weights.update(50)
    assert weights.report.position == 320
