"""A finished launch ends with a line that says where its time went."""

import re

from anabranch.launch.ssh.display.time_report import LaunchTimes, describe, shares_of
from tests.support.network.stand_in_fleet import Fleet


def numbers_in(line):
    return [float(number) for number in re.findall(r"\b\d+(?:\.\d+)?\b", line)]


def test_the_line_has_the_total_then_each_phase_and_each_share():
    times = LaunchTimes(started_at=100, training_at=112, fetching_at=192, ended_at=195)
    assert numbers_in(describe(times, shares_of({"b": 100, "a": 300}))) == [95, 12, 80, 3, 75, 25]


def test_an_unchanged_loop_has_its_measured_speed_up_and_shares_that_count_further_batches():
    times = LaunchTimes(started_at=100, training_at=112, fetching_at=192, ended_at=195)
    assert numbers_in(describe(times, {"a": 0.69, "b": 0.69}, 1.43)) == [95, 12, 80, 3, 1.4, 69, 69]


def test_a_job_that_was_too_short_to_be_seen_has_no_training_time_of_its_own():
    times = LaunchTimes(started_at=100, training_at=None, fetching_at=110, ended_at=112)
    assert numbers_in(describe(times, shares_of({"a": 0, "b": 0}))) == [12, 10, 2]


def test_only_a_finished_launch_ends_with_the_line(tmp_path, monkeypatch):
    fleet = Fleet(tmp_path, monkeypatch)
    assert fleet.launch() == 0
    assert fleet.said.endswith("gpu1 50 %, gpu2 50 %")

    fleet.fails_now = True
    assert fleet.launch() == 1
    assert "the launch took" not in fleet.said
