"""The measured sync interval: steps between two merges of a fragment, whatever H says."""

import pytest

from anabranch.orchestrator.reporting.sync_interval import SyncInterval


def status(merges, steps, quorum=1, phase="training"):
    members = [{"incarnation": number, "steps": count, "condition": "live"} for number, count in steps.items()]
    return {
        "rounds": {"all arrived": merges - merges // 2, "grace expired": merges // 2, "abandoned": 7},
        "members": members,
        "phase": phase,
        "settings": {"fragments": 8, "quorum": quorum},
    }


def measured(*snapshots):
    interval = SyncInterval()
    for snapshot in snapshots:
        interval.take(snapshot)
    return interval.steps


@pytest.mark.parametrize(("quorum", "expected"), [(1, 40), (2, 20), (5, 8), ("all", 8)])
def test_it_counts_the_steps_of_the_worker_that_paces_the_rounds(quorum, expected):
    snapshots = [status(4 * n, {1: 4 * n + 1, 2: 20 * n + 1, 3: 10 * n + 1}, quorum) for n in range(9)]
    assert measured(*snapshots) == pytest.approx(expected)


def test_it_is_unknown_before_a_whole_cycle():
    assert measured(status(0, {1: 1}), status(7, {1: 36})) is None


def test_it_follows_a_change():
    slow = [status(8 * n, {1: 1 + 40 * n}) for n in range(10)]
    fast = [status(80 + 8 * n, {1: 401 + 10 * n}) for n in range(5)]
    assert measured(*slow, *fast) == pytest.approx(10)


def test_a_joiner_is_not_counted_with_all_its_earlier_steps():
    assert measured(status(0, {1: 1}), status(8, {1: 17, 2: 900})) == pytest.approx(16)


@pytest.mark.parametrize("last", [status(24, {1: 49}, phase="paused"), status(24, {}), status(3, {1: 49})])
def test_a_pause_an_empty_run_or_a_rollback_forgets_it(last):
    assert measured(status(0, {1: 1}), status(16, {1: 33}), last) is None


@pytest.mark.parametrize("condition", ["evaluating", "waits for a merge", "out of data", "step too long for H"])
def test_the_waits_of_a_job_and_its_end_keep_it(condition):
    snapshots = [status(8 * n, {1: 1 + 10 * n}) | {"job": {"stage": "training"}} for n in range(4)]
    for snapshot in snapshots[1::2]:
        snapshot["members"][0]["condition"] = condition
    assert measured(*snapshots, status(24, {}) | {"job": {"stage": "trained"}}) == pytest.approx(10)
