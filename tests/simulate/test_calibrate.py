"""Settings from recordings: of simulated hours with real requests, since ten real minutes would take ten minutes."""

from __future__ import annotations

import csv
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pyarrow.parquet as pq
import pytest

from anabranch.errors import UsageError
from anabranch.orchestrator.core.events import Received
from anabranch.queue.protocol.messages import Load, Progress
from anabranch.simulate import calibrate as calibrating
from anabranch.simulate import loads
from anabranch.simulate.calibrate import calibrate
from anabranch.simulate.fleet import Serves, SimulatedMachine, play
from anabranch.simulate.loads import Loads, Look, Watcher, by_hour
from anabranch.spec import parse_spec
from anabranch.terminal.spreadsheets import write_rows
from benchmarks.serving.policies import SPEEDS
from benchmarks.serving.policies import load as requests_of

HOUR_S = 3400.0


@pytest.fixture(scope="module")
def recorded() -> Loads:
    """An hour of requests beside a worker that synchronizes at random."""
    watcher = Watcher()
    spec = parse_spec({"rounds": {"fragments": 4}, "serving": {"policy": "random", "every_s": 75.0}})
    serves = Serves(requests_of("code"), SPEEDS["code"], 0.4, 0.9, 0.5)
    box = SimulatedMachine("-box", 1.0, 0.05, up_s=1.0, down_s=1.0, serves=serves)
    with pytest.MonkeyPatch.context() as patch:
        from anabranch.orchestrator.core.port import Core

        step = Core.step

        def watched(core: Core, event: Any, now: float) -> None:
            step(core, event, now)
            watcher.watch(core, event, now)

        patch.setattr(Core, "step", watched)
        play(spec, [box], HOUR_S)
    return watcher.loads()


@pytest.mark.slow
def test_settings_that_would_have_hurt_less_than_random_ones(recorded: Loads) -> None:
    found = calibrate([recorded])
    late = {row["policy"]: row["late_pct"] for row in found["rows"]}
    assert late["schedule"] <= late["workload-aware"] < 0.5 * late["random"]
    assert 4 < found["synchronization_s"] < 20
    assert 0 < found["late_per_pressure"] <= 1
    settings = parse_spec({"serving": found["settings"]}).serving
    assert (settings.policy, settings.every_s) == ("workload-aware", 75.0)
    parse_spec({"serving": {"policy": "schedule", "schedule": found["schedule"]}})


@pytest.mark.slow
def test_a_short_recording_says_nothing(recorded: Loads) -> None:
    short = Loads(recorded.looks[: int(calibrating.MIN_S / 2)], recorded.spec)
    with pytest.raises(UsageError, match="too short: 600 s"):
        calibrate([short])


def test_times_without_load_are_found_and_judged_by_the_other_half(monkeypatch: pytest.MonkeyPatch) -> None:
    """Half a minute of load in each minute, whose requests are late if the worker synchronizes then."""
    monkeypatch.setattr(calibrating, "MIN_S", 300.0)
    monkeypatch.setattr(calibrating, "PATIENCES", (1.0, 3.0))
    monkeypatch.setattr(calibrating, "SMOOTHINGS_S", (1.0,))
    looks = [Look("box", float(at), 1.0, float(at % 60 < 30), False, 0, 10, 0, 1.0, 64, 0) for at in range(480)]
    spec = parse_spec({"serving": {"every_s": 60.0}})
    short = [Look("short", float(at), 1.0, 1.0, False, 0, 10, 0, 1.0, 64, 0) for at in range(299)]
    found = calibrate([Loads([*looks, *short], spec)])
    late = {row["policy"]: row["late_pct"] for row in found["rows"]}
    assert list(late) == ["random", "fixed", "gate", "workload-aware", "schedule"]
    assert late["schedule"] == 0 <= late["workload-aware"] < late["random"]
    assert (found["seconds"], found["every_s"], found["synchronization_s"]) == (480.0, 60.0, 2.0), "of the long one"
    assert late["fixed"] == late["gate"] == 100 * 3 / 240, "three times a second of load, of four minutes"
    assert found["settings"] == {"policy": "workload-aware", "every_s": 60.0, "patience": 1.0, "smoothing_s": 1.0}
    assert found["late_per_pressure"] == 1.0, "nothing was late"
    assert len(found["schedule"]) == 7
    assert all(29 < at % 60 <= 58 for at in found["schedule"]), "no load for two seconds from then on"


LOOKS = [
    Look("box", 10.0, 10.0, 0.5, False, 0, 100, 10, 20.0, 1000, 0),
    Look("box", 20.0, 5.0, 0.5, True, 1, 60, 21, 30.0, 500, 70),
    Look("box", 3599.0, 15.0, None, True, 1, 40, 9, 10.0, 250, 30),
    Look("box", 3601.0, 4.0, 0.25, False, 0, 0, 0, 0.0, 10, 0),
    Look("far", 12.0, 1.0, None, False, 0, 0, 0, 0.0, 1, 0),
]


def test_a_look_is_what_came_between_two_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    """Not after a silence, nor of who serves nothing."""
    serving = SimpleNamespace(synchronizations=3)
    member = SimpleNamespace(name="box", serving=serving, synchronizing=False)
    core: Any = SimpleNamespace(state=SimpleNamespace(spec=parse_spec({}), members={1: member}))
    watcher = Watcher()

    def heard(now: float, load: Load | None, tokens: int = 0, sent: int = 0, incarnation: int = 1) -> None:
        said = Progress.model_construct(incarnation=incarnation, load=load, processed=tokens, bytes_sent=sent)
        watcher.watch(core, Received("box", b"", said), now)

    with pytest.raises(UsageError, match="no machine of this run served requests"):
        watcher.loads()
    heard(100.0, None)
    heard(101.0, Load(pressure=0.1, requests=10, late=1, latency_s=2.0), 50, 7)
    heard(102.0, Load(pressure=0.1, requests=10, late=1, latency_s=2.0), incarnation=2)
    serving.synchronizations, member.synchronizing = 4, True
    heard(103.5, Load(pressure=0.5, requests=30, late=4, latency_s=8.0), 80, 20)
    heard(114.0, Load(pressure=0.5, requests=30, late=4, latency_s=8.0), 80, 20)
    assert watcher.loads() == Loads([Look("box", 3.5, 2.5, 0.5, True, 1, 20, 3, 6.0, 30, 13)], core.state.spec)
    differs = SimpleNamespace(difference="round 3")
    monkeypatch.setattr(loads, "replay_decisions", lambda paths, watch: differs)
    with pytest.raises(UsageError, match="the journal does not replay under this release: round 3"):
        loads.read_loads([])


def test_an_hour_by_hand() -> None:
    """Also what a synchronization took, and how many more requests it made late: 15 of 60, at half the pressure."""
    rows = by_hour(Loads(LOOKS, parse_spec({})), price_per_hour=12.0)
    assert rows[0] == {
        "worker": "box",
        "hour": 0,
        "seconds": 30.0,
        "cost": 0.1,
        "tokens": 1750,
        "bytes_sent": 100,
        "pressure": 0.5,
        "requests": 200,
        "late": 40,
        "latency_s": 0.3,
        "synchronizations": 2,
        "synchronizing_s": 20.0,
        "requests_meanwhile": 100,
        "late_meanwhile": 30,
    }
    assert [(row["worker"], row["hour"], row["pressure"], row["latency_s"]) for row in rows[1:]] == [
        ("box", 1, 0.25, None),
        ("far", 0, None, None),
    ]
    assert calibrating._lasts_s([LOOKS]) == 10.0
    assert calibrating._slope([LOOKS]) == pytest.approx(15 / 60 / 0.5)


@pytest.mark.slow
def test_hours_add_up_and_are_read_by_other_programs(recorded: Loads, tmp_path: Path) -> None:
    rows = by_hour(recorded, price_per_hour=2.0)
    assert [row["hour"] for row in rows] == [0]
    assert rows[0]["cost"] == pytest.approx(2 * rows[0]["seconds"] / 3600, abs=0.001)
    assert rows[0]["requests"] >= rows[0]["requests_meanwhile"] > 0
    assert rows[0]["late"] >= rows[0]["late_meanwhile"] > 0
    for name in ("hours.csv", "hours.parquet"):
        write_rows(tmp_path / name, rows)
    with (tmp_path / "hours.csv").open(newline="") as file:
        [read] = csv.DictReader(file)
    assert read["worker"] == "'-box", "a name is no formula"
    assert int(read["requests"]) == rows[0]["requests"]
    assert pq.read_table(tmp_path / "hours.parquet").to_pylist() == rows
    with pytest.raises(UsageError, match=r"\.csv or \.parquet"):
        write_rows(tmp_path / "hours.xls", rows)


def test_a_table_for_which_a_package_is_missing_can_be_had_otherwise(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    with pytest.raises(UsageError, match=r"pip install pyarrow; \.csv does not"):
        write_rows(tmp_path / "hours.parquet", [{"hour": 0}])
