"""What `anabranch simulate` prints of results: every figure, its unit and what it stands beside."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from rich.console import Console

from anabranch.commands import simulate
from anabranch.commands.simulate import Shown
from anabranch.errors import UsageError
from anabranch.simulate import published
from anabranch.simulate.estimate import Fleet
from anabranch.simulate.fleet import TOKENS, SimulatedMachine
from anabranch.spec import RunSpec, parse_spec


def test_figures_stand_above_the_published_ones() -> None:
    cell = {"goodput": 88.4, "uptime": 99.6, "goodput_published": 88, "uptime_published": 100}
    cells = [
        {**cell, "learners": 1, "elastic": False},
        {**cell, "learners": 8, "elastic": True},
        {**cell, "learners": 8, "elastic": True, "goodput": 70.0},
    ]
    errors = {"mean_abs_error_goodput": 0.456, "max_abs_error_goodput": 4.04, "mean_abs_error_uptime": 0.123}
    shown = simulate.published({"cells": cells, **errors})
    assert shown.rows == [
        ["1, not elastic", "88/100"],
        ["  published", "88/100"],
        ["8", "88/100", "70/100"],
        ["  published", "88/100", "88/100"],
    ]
    assert shown.notes == ["off by 0.46 points of goodput on average, 4.0 at most; by 0.12 of uptime"]
    line = {"way": "decoupled", "sites": 2, "step_s": 1.0, "gbit_s": 1.2345, "gbit_s_published": 1.3}
    shown = simulate.bandwidth({"cells": [line], "max_abs_error": 0.0512})
    assert shown.rows == [["decoupled, 2 sites, 1.0 s", "1.23"], ["  published", "1.3"]]
    assert shown.notes == ["off by 5.1% at most, without the last column of data-parallel, an outlier"]
    uneven = {"way": "the first", "pace": 99.6, "pace_published": 100, "goodput": 87.4, "merged_share": 95.5}
    shown = simulate.heterogeneous({"learners": 8, "cells": [uneven]})
    assert shown.rows == [["the first", "100 (100)", "87", "96"]]
    shown = simulate.scavenging({"learners": 8, "cells": [{"more": 50.0, "time": 0.756, "time_published": 0.75}]})
    assert shown.rows == [["50 %", "0.76 (0.75)"]]


def test_a_table_is_printed_whole(capsys: pytest.CaptureFixture[str]) -> None:
    Shown("of two machines", ["way", "goodput"], [["alone", "88"]], ["off by 1 %"]).print(Console(width=80))
    printed = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert printed == [["of", "two", "machines"], ["way", "goodput"], ["alone", "88"], ["off", "by", "1", "%"]]


def test_a_table_is_made_with_the_seed_that_was_given(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(simulate, "goodput_table", lambda seed=0: {"seed": seed})
    assert simulate.TABLES["published"][0](7) == {"seed": 7}


def test_chips_of_one_kind(monkeypatch: pytest.MonkeyPatch) -> None:
    row = {"way": "decoupled", "learners": 8, "goodput": 88.44, "uptime": 99.96, "gbit_s": 12.345}
    rows = [{**row, "link_is_enough": True}, {**row, "link_is_enough": False}]
    monkeypatch.setattr(simulate, "estimate", lambda *_: {"learners": 8, "codec": "int4", "rows": rows})
    _, shown = simulate.chips(Fleet(chips=2000, mtbf_hours=9000.0), 0)
    assert shown.title == "2,000 chips, a failure of one every 4.5 hours; in %"
    figures = ["decoupled", "8", "88.4", "100.0"]
    assert shown.rows == [[*figures, "12.3"], [*figures, "12.3 (too much)"]]
    assert shown.notes == ["best: 8 learners with workers.codec = 'int4'"]


def test_a_link_is_given_as_a_rate() -> None:
    assert simulate.link_gbit("10Gbit") == 10.0
    assert simulate.link_gbit("20Mbit") == 0.02
    with pytest.raises(UsageError, match="--link ''"):
        simulate.link_gbit("")


DAY: dict[str, Any] = {
    "tokens_per_day": 3e9,
    "goodput": 84.6,
    "barrier_tokens_per_day": 4e8,
    "cost_per_day": 48.0,
    "cost_per_billion_tokens": 16.0,
    "inner_steps": 8,
    "inner_steps_needed": 24,
    "merge_s": 0.0,
    "version_s": 1.12,
}
BOX: dict[str, Any] = {
    "name": "box",
    "count": 2,
    "merged_share": 97.6,
    "tokens_per_day": 3e9,
    "cost_per_day": 48.0,
    "worth": 100.0,
    "fragment_s": 0.1,
}


def test_a_day(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(simulate, "read_plan", lambda path: None)

    def day(worth: float = 100.0, rounds: dict[str, Any] | None = None, **differs: Any) -> Shown:
        workers = [{**BOX, "worth": worth, "fragment_s": 3.34}]
        monkeypatch.setattr(simulate, "play_day", lambda *_: {**DAY, "workers": workers, **differs})
        return simulate.day(Path("fleet.toml"), parse_spec({"rounds": rounds or {}}), 0)[1]

    shown = day()
    assert shown.rows == [["box", "2", "98 %", "3G", "48.00"]]
    together = "in total 3G tokens a day at a goodput of 85 %; synchronous data-parallel: 400M"
    assert shown.notes == [together, "16.00 for a billion tokens"]
    assert day(cost_per_day=0.0).notes == [together]
    slow = (
        "box: a fragment takes 3.3 s on its network, and the model changes every 1.1 s, so each token merged is "
        "worth 10 % of one from a fast network; a faster one would help, or fewer parameters (adapters)"
    )
    assert day(worth=10.4, cost_per_day=0.0).notes == [together, slow]
    fixed = {"inner_steps": 8}
    auto = "try --set rounds.inner_steps=auto, which adapts the sync interval to network speed"
    assert day(worth=10.4, rounds=fixed, cost_per_day=0.0).notes == [together, slow, auto]
    assert day(rounds=fixed, cost_per_day=0.0).notes == [together], "nobody is too slow"


def test_what_if_and_what_serving_would_have_done(monkeypatch: pytest.MonkeyPatch) -> None:
    row = {"name": "recorded", "rounds_per_minute": 59.6, "tokens_merged": 12_345, "goodput": 94.6}
    found = {"workers": 2, "seconds": 61.4, "rows": [row, {**row, "name": "played", "goodput": None}]}
    recording = SimpleNamespace(state=SimpleNamespace(spec=RunSpec()))
    monkeypatch.setattr(simulate, "read_recording", lambda paths: recording)
    monkeypatch.setattr(simulate, "play_again", lambda recording, spec, seed: {**found, "spec": spec})
    result, shown = simulate.what_if([], ["rounds.quorum=7"], 0)
    assert result["spec"].rounds.quorum == 7
    assert shown.title == "2 workers, 61 s"
    assert shown.rows == [["recorded", "60", "12.3k", "95 %"], ["played", "60", "12.3k", "–"]]
    found = {
        "rows": [{"policy": "any time", "late_pct": 1.234}],
        "settings": {"policy": "fixed", "every_s": 30.0},
        "seconds": 600.0,
        "synchronization_s": 1.55,
        "every_s": 29.6,
    }
    monkeypatch.setattr(simulate, "calibrate", lambda loads: found)
    _, shown = simulate.calibrated([])
    assert shown.title == "10 minutes, a synchronization of 1.6 s every 30 s"
    assert shown.rows == [["any time", "1.23 %"]]
    assert shown.notes[-1] == "best: policy = fixed, every_s = 30.0"


def test_what_the_papers_fleets_are_and_what_is_counted_of_them(monkeypatch: pytest.MonkeyPatch) -> None:
    """Half a merge for each step; more than eight learners have all the work done in three quarters of the time."""
    fleets: list[list[SimulatedMachine]] = []

    def play(spec: RunSpec, machines: list[SimulatedMachine], end: float, seed: int, on_merged: Any) -> Any:
        fleets.append(machines)
        state = SimpleNamespace(tokens=600 * 8 * TOKENS - 1)
        for now in range(300):
            on_merged(SimpleNamespace(now=float(now), state=state))
        state.tokens += 1
        on_merged(SimpleNamespace(now=600.0 if len(machines) == 8 else 450.0, state=state))
        return SimpleNamespace(state=None, merged_share=0.9)

    monkeypatch.setattr(published, "play", play)
    monkeypatch.setattr(published, "goodput", lambda state: 0.8)
    cells = published.uneven_speeds()["cells"]
    figures = {"pace": pytest.approx(100 * 301 / 600), "goodput": 80.0, "merged_share": 90.0}
    assert cells[0] == {"way": "K = 8", "pace_published": 84, **figures}
    assert [fleets[0][number].step_s for number in (0, 7)] == [1.0, pytest.approx(1 / 0.82)]
    fleets.clear()
    cells = published.scavenged()["cells"]
    assert cells[2] == {"more": 100.0, "time": 0.75, "time_published": 0.75}
    assert [len(fleet) for fleet in fleets] == [8, 10, 12, 16, 32]
    assert {machine.leaves_at for machine in fleets[3][8:]} == {150.0}, "half of the work, twice as quick"
