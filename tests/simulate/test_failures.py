"""Fleets that fail, from a model of failures alone, beside what was published of them."""

from __future__ import annotations

from itertools import islice
from statistics import fmean
from typing import Any

import numpy as np
import pytest

from anabranch.simulate import estimate as estimating
from anabranch.simulate import published
from anabranch.simulate.estimate import Fleet, estimate
from anabranch.simulate.failures import Failures, TimeShares, elastic, rigid, steps, together
from anabranch.simulate.published import bandwidth_gbit, bandwidth_table, goodput_table


@pytest.mark.release
def test_the_published_goodput_comes_out() -> None:
    found = goodput_table()
    assert len(found["cells"]) == 30
    assert found["mean_abs_error_goodput"] <= 1.0
    assert found["max_abs_error_goodput"] <= 4.5
    assert found["mean_abs_error_uptime"] <= 0.7
    assert found == goodput_table(), "the same seed gives the same figures"


def test_every_figure_of_the_papers_table_stands_beside_the_published_one(monkeypatch: pytest.MonkeyPatch) -> None:
    seeds: list[int] = []

    def elastic(sizes: list[float], failures: Failures, *, seed: int) -> list[TimeShares]:
        seeds.append(seed)
        return [TimeShares(0.9, 0.8) for _ in sizes]

    monkeypatch.setattr(published, "elastic", elastic)
    monkeypatch.setattr(published, "rigid", lambda chips, failures: TimeShares(chips / 1e6, chips / 2e6))
    found = goodput_table(seed=5)
    assert (found["table"], found["seed"], seeds) == ("published", 5, [5])
    cells: dict[Any, Any] = {(cell["learners"], cell["elastic"], cell["chips"]): cell for cell in found["cells"]}
    assert len(cells) == 30
    for (learners, elastic_, chips), figures in {
        (1, False, 300_000): (30, 57, 15, 57),
        (1, True, 300_000): (90, 80, 80, 81),
        (2, True, 2_400_000): (90, 54, 96, 80),
    }.items():
        cell = cells[learners, elastic_, chips]
        names = ("goodput", "goodput_published", "uptime", "uptime_published")
        assert [cell[name] for name in names] == pytest.approx(figures)
    for what in ("goodput", "uptime"):
        off = [abs(cell[what] - cell[f"{what}_published"]) for cell in found["cells"]]
        assert found[f"mean_abs_error_{what}"] == pytest.approx(fmean(off))
        assert found.get(f"max_abs_error_{what}", max(off)) == max(off)


def test_a_fleet_that_starts_again_after_every_failure_by_hand() -> None:
    failures = Failures(mtbf_s=1000.0, step_s=10.0, restart_s=90.0)
    broken = 1 - np.exp(-1.0)  # 100 chips: one failure per step on average
    assert rigid(100, failures).goodput == pytest.approx(10 / (10 + 90 * broken))


def test_without_failures_nothing_is_lost() -> None:
    [found] = elastic([1000.0], Failures(mtbf_s=1e15), hours=1.0)
    assert found == pytest.approx((1.0, 1.0))


@pytest.mark.release
def test_slices_that_never_fail_together_cost_only_their_own_time() -> None:
    """No blocks: a slice is away for the share of time that a queue of this load has."""
    rate = 1 / 86_400
    failures = Failures(mtbf_s=1 / rate, slices=50, step_s=10.0, down_s=0.0, up_s=0.0, return_s=3600.0)
    [found] = elastic([50.0], failures, hours=200.0)
    assert found.uptime == 1.0
    assert found.goodput == pytest.approx(1 / (1 + rate * 3600), abs=0.005)


def test_slices_that_fail_in_one_step_block_once() -> None:
    failures = Failures(mtbf_s=1e-6, slices=4, step_s=10.0, down_s=5.0, return_s=1e9)
    first, second = islice(steps([4.0], failures, np.random.default_rng(0)), 2)
    assert first.took == [15.0]
    assert (first.present, second.present) == ([1.0], [0.0])


def test_a_slice_that_comes_back_blocks_once_more() -> None:
    """It fails in every step, and is back before that ends."""
    failures = Failures(mtbf_s=1e-6, slices=1, step_s=10.0, down_s=5.0, up_s=3.0, return_s=1e-9)
    first, second = islice(steps([1.0], failures, np.random.default_rng(0)), 2)
    assert (first.took, second.began, second.present) == ([18.0], [18.0], [1.0])
    [found] = elastic([1.0], failures, hours=0.01)
    assert found == pytest.approx((10 / 18, 10 / 18))


@pytest.mark.parametrize(("shape", "power"), [(1.0, 1.0), (0.7, 2.0), (2.0, 0.5)])
def test_slices_return_after_the_mean_time(shape: float, power: float) -> None:
    failures = Failures(return_s=300.0, return_shape=shape, return_power=power)
    assert failures.returns((np.arange(50_000) + 0.5) / 50_000).mean() == pytest.approx(300.0, rel=0.01)


def test_somebody_steps_unless_all_are_blocked() -> None:
    assert together(TimeShares(0.6, 0.9), 2) == pytest.approx((0.6, 0.99))


def test_the_published_bandwidth_comes_out() -> None:
    found = bandwidth_table()
    assert len(found["cells"]) == 60
    assert found["max_abs_error"] <= 0.05
    assert sum(cell["error"] is None for cell in found["cells"]) == 4, "one column of one way is odd"


def test_more_bandwidth_is_needed_to_compute_more_of_the_time() -> None:
    for way in ("data-parallel", "decoupled", "decoupled, int4"):
        needed = [bandwidth_gbit(way, share, 1.0, 2) for share in (0.5, 0.9, 0.99)]
        assert needed == sorted(needed)


@pytest.mark.release
def test_a_large_fleet_is_better_off_in_several_learners() -> None:
    found = estimate(Fleet(chips=1_200_000))
    goodput = {row["learners"]: row["goodput"] for row in found["rows"]}
    assert goodput[0] < goodput[1] < goodput[2] < goodput[8]
    assert found["learners"] >= 8


def test_a_few_chips_are_not() -> None:
    found = estimate(Fleet(chips=64, mtbf_hours=8760.0, link_gbit=0.001))
    assert found["learners"] == 1
    assert [row["way"] for row in found["rows"]][:3] == ["synchronous", "elastic", "decoupled"]
    assert found["codec"] == "int4"
    assert all(row["goodput"] > 99 for row in found["rows"])
    between_s, one = 8760 * 3600 / 64, Failures()
    blocked = (one.down_s + one.up_s) / between_s
    alone = found["rows"][1]
    assert alone["uptime"] == pytest.approx(100 * (1 - blocked))
    assert alone["goodput"] == pytest.approx(100 * (1 - blocked - one.return_s / 8 / between_s)), "of eight slices"
    assert not any(row["link_is_enough"] for row in found["rows"])
    assert estimate(Fleet(chips=64, mtbf_hours=8760.0, link_gbit=1e6))["codec"] == "bf16"


@pytest.mark.parametrize("chips", [1, 7, 8])
def test_chips_that_all_fail_together_are_one_learner(chips: int) -> None:
    """Which may do worse than a fleet that starts again: a slice returns later than that."""
    found = estimate(Fleet(chips=chips, mtbf_hours=10.0))
    assert [row["way"] for row in found["rows"]] == ["synchronous", "elastic"]
    assert found["learners"] == 1


def test_where_failures_meet_each_learner_is_simulated(monkeypatch: pytest.MonkeyPatch) -> None:
    """A hundred thousand chips: one fails every 315 s, of half of them every 631 s."""
    played: list[tuple[float, int, float]] = []

    def elastic(chips: list[float], failures: Failures, *, seed: int) -> list[TimeShares]:
        played.append((chips[0], failures.slices, round(failures.step_s, 1)))
        return [TimeShares(0.5, 0.8)]

    monkeypatch.setattr(estimating, "elastic", elastic)
    rows = estimate(Fleet(chips=100_000, mtbf_hours=365 * 24.0, step_s=5.0))["rows"]
    assert played[:2] == [(100_000, 12_500, 6.3), (50_000, 6250, 12.6)]
    assert [(row["learners"], row["goodput"], round(row["uptime"])) for row in rows[1:3]] == [
        (1, 50, 80),
        (2, 50, 96),
    ]
    played.clear()
    estimate(Fleet(chips=100_000, mtbf_hours=365 * 24.0, step_s=30.0))
    assert played[0][2] == 30.0, "never shorter than a step"
