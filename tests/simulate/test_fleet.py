"""Fleets without gradients: what the decision core makes of uneven machines."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from anabranch.commands import simulate
from anabranch.commands.simulate import sweep
from anabranch.errors import SpecError, UsageError
from anabranch.orchestrator.core.state import DEPARTED_KEPT
from anabranch.orchestrator.core.status.goodput import goodput
from anabranch.simulate import plan
from anabranch.simulate.fleet import SimulatedMachine, play
from anabranch.simulate.plan import Plan, play_day, read_plan
from anabranch.spec import RunSpec, parse_spec
from anabranch.terminal.console import plain_console

STEPS = 120.0


def spec_of(steps: int = 8, **rounds: Any) -> RunSpec:
    rounds = {"fragments": steps, "inner_steps": steps, **rounds}
    return parse_spec({"rounds": rounds, "workers": {"heartbeat_s": 1000.0}})


def paced(spec: RunSpec, machines: list[SimulatedMachine]) -> int:
    """Rounds until the end."""
    merges: list[float] = []
    play(spec, machines, STEPS, on_merged=lambda world: merges.append(world.now))
    return len(merges)


@pytest.mark.slow
@pytest.mark.parametrize(("quorum", "pace"), [(1, 1.0), (2, 0.8), (3, 0.5), ("all", 0.5)])
def test_the_kth_fastest_sets_the_pace(quorum: int | str, pace: float) -> None:
    """Also where H/P is one step, and steps end at different times."""
    machines = [SimulatedMachine("a"), SimulatedMachine("b", 1 / 0.8), SimulatedMachine("c", 1 / 0.5)]
    assert paced(spec_of(quorum=quorum, grace_factor=0.0), machines) == pytest.approx(STEPS * pace, rel=0.1)


def test_who_comes_late_and_leaves_early_is_merged_meanwhile() -> None:
    machines = [SimulatedMachine("a"), SimulatedMachine("guest", joins_at=30.0, leaves_at=60.0)]
    world = play(spec_of(), machines, STEPS)
    assert [worker.name for worker in world.workers] == ["a", "guest"]
    assert world.workers[1].ledger.processed == pytest.approx(30 * 64, abs=2 * 64)
    assert min(map(world.share_of, world.workers)) > 0.9
    assert 0.9 < (goodput(world.state) or 0) <= 1.0


@pytest.mark.slow
def test_work_from_a_slow_network_is_merged_and_counts_as_long_as_it_helps():
    quick, slow, useless = (
        play(spec_of(), [SimulatedMachine("a"), SimulatedMachine("b", up_s=takes, down_s=takes)], 5 * STEPS)
        for takes in (0, 6, 16)
    )
    assert quick.share_of(quick.workers[1]) > 0.9
    assert slow.share_of(slow.workers[1]) > 0.85, "a fragment takes three quarters of a version's life"
    assert goodput(slow.state) > 0.9
    assert useless.share_of(useless.workers[1]) > 0.7, "two lives"
    assert goodput(useless.state) == pytest.approx(0.5, abs=0.05)


PLAN = """
parameters = 1e8
step_tokens = 8192

[[workers]]
name = "box"
tokens_per_s = 40_000
price_per_hour = 2

[[workers]]
name = "laptop"
count = 2
tokens_per_s = 5000
upload = "20Mbit"
hours_per_day = 12
"""


@pytest.mark.release
@pytest.mark.slow
def test_a_day_of_a_fleet(tmp_path: Path) -> None:
    path = tmp_path / "fleet.toml"
    path.write_text(PLAN)
    found = play_day(read_plan(path), RunSpec())
    box, laptop = found["workers"]
    assert box["tokens_per_day"] == pytest.approx(40_000 * 86_400, rel=0.1)
    assert laptop["tokens_per_day"] == pytest.approx(2 * 5000 * 43_200 * laptop["merged_share"] / 100, rel=0.1)
    assert found["cost_per_day"] == 48
    assert found["tokens_per_day"] > 3 * found["barrier_tokens_per_day"]
    assert box["worth"] == 100
    assert laptop["worth"] == pytest.approx(2, abs=1), "a transfer takes 2.7 s, and the sync period is about 1.6 s"


@pytest.mark.slow
def test_machines_cost_by_the_hour_and_rounds_are_counted_by_the_hour(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plan, "STEPS", 1)  # a few cycles will do
    kind = {"name": "box", "count": 3, "tokens_per_s": 100, "price_per_hour": 0.5}
    found = play_day(Plan.model_validate({"parameters": 1000, "step_tokens": 100, "workers": [kind]}), spec_of(8))
    assert found["cost_per_day"] == 3 * 24 * 0.5
    assert found["rounds_per_hour"] == pytest.approx(3600, rel=0.1), "one for each step of a second"
    assert found["tokens_per_day"] == pytest.approx(3 * 100 * 86_400, rel=0.1)
    assert found["cost_per_billion_tokens"] == pytest.approx(36.0 / found["tokens_per_day"] * 1e9)
    assert found["barrier_tokens_per_day"] == 3 * 100 * 86_400, "none has a line to wait for"
    assert found["goodput"] == pytest.approx(100, abs=10)


def test_lines_bound_a_barrier_and_the_steps_between_versions(monkeypatch: pytest.MonkeyPatch) -> None:
    """A fragment of a million parameters, two bytes each, takes the slower line a second."""
    monkeypatch.setattr(plan, "STEPS", 1)
    box = {"name": "box", "count": 2, "tokens_per_s": 1000, "upload": "16Mbit", "download": "32Mbit"}
    half = {"name": "half", "tokens_per_s": 500, "hours_per_day": 12, "price_per_hour": 1}
    spec = parse_spec(
        {"rounds": {"fragments": 8, "inner_steps": 8}, "workers": {"codec": "bf16", "broadcast": "bf16"}}
    )
    found = play_day(Plan.model_validate({"parameters": 8e6, "step_tokens": 1000, "workers": [box, half]}), spec)
    assert (found["inner_steps"], found["inner_steps_needed"]) == (8, 10), "a quarter to spare"
    each_s = 1 + 8 + 4  # a step, and all gradients up and down
    assert found["barrier_tokens_per_day"] == pytest.approx(3 * 1000 / each_s * 12 * 3600)
    assert [row["cost_per_day"] for row in found["workers"]] == [0.0, 12.0]
    assert found["workers"][1]["tokens_per_day"] == pytest.approx(500 * 12 * 3600, rel=0.1)


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (("tokens_per_s = 5000", "speed = 5000"), "workers.1.speed = 5000: unknown key; allowed here: count, "),
        (('upload = "20Mbit"', 'upload = "fast"'), "workers.1.upload = 'fast'"),
        (("parameters = 1e8", ""), "parameters"),
        (("parameters = 1e8", "parameters ="), "not valid TOML"),
    ],
)
def test_a_plan_that_cannot_be_read_says_why(tmp_path: Path, change: tuple[str, str], words: str) -> None:
    path = tmp_path / "fleet.toml"
    path.write_text(PLAN.replace(*change))
    with pytest.raises(SpecError, match=r"^--workers") as raised:
        read_plan(path)
    assert words in str(raised.value)


def test_a_table_has_a_row_for_each_value_of_the_first_setting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def day(plan: Plan, spec: RunSpec, seed: int) -> dict[str, Any]:
        return {
            "goodput": 50.0,
            "rounds_per_hour": 1.0,
            "tokens_per_day": 100 * int(spec.rounds.quorum) + spec.rounds.inner_steps,
        }

    monkeypatch.setattr(simulate, "play_day", day)
    path = tmp_path / "fleet.toml"
    path.write_text(PLAN)
    sweeps = ["rounds.quorum=1,2", "rounds.inner_steps=24,32,40"]
    result, shown = sweep(path, parse_spec({}), sweeps, 0, lambda said: None)
    shown.print(plain_console())
    assert re.findall(r"^(\d) +(\d.*?) *$", capsys.readouterr().out, re.MULTILINE) == [
        ("1", "124, 50 %  132, 50 %  140, 50 %"),
        ("2", "224, 50 %  232, 50 %  240, 50 %"),
    ]
    assert shown.rows[1][3].style == "bold green"
    assert result["best"] == ["rounds.quorum=2", "rounds.inner_steps=40"]


@pytest.mark.slow
def test_of_a_large_fleet_everybody_is_counted() -> None:
    """Also those whose books the core added up with others' since they left."""
    stays, leave = (
        SimulatedMachine("stays"),
        [SimulatedMachine(f"w{n}", leaves_at=12.0) for n in range(DEPARTED_KEPT + 1)],
    )
    spec = parse_spec({"rounds": {"fragments": 8, "inner_steps": 8}, "workers": {"heartbeat_s": 4.0}})
    world = play(spec, [stays, *leave], 40.0)
    assert world.state.earlier
    assert sum(map(world.merged_of, world.workers)) == pytest.approx(world.state.tokens, abs=1.0)


@pytest.mark.release
@pytest.mark.slow
def test_settings_are_tried_against_each_other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("anabranch.simulate.plan.STEPS", 200)
    path, said = tmp_path / "fleet.toml", list[str]()
    path.write_text('parameters = 1e6\n[[workers]]\nname = "a"\ntokens_per_s = 100\ncount = 2\n')
    sweeps = ["rounds.quorum=1,all", "rounds.inner_steps=8,16"]
    result, shown = sweep(path, parse_spec({}), sweeps, 0, said.append)
    assert len(result["cells"]) == len(said) == 4
    assert [len(row) for row in shown.rows] == [3, 3]
    assert result["best"] == max(result["cells"], key=lambda cell: cell["tokens_per_day"])["set"]
    one, _ = sweep(path, parse_spec({}), ["rounds.quorum=1"], 0, said.append)
    assert one["cells"][0]["set"] == ["rounds.quorum=1"]
    for wrong in (["rounds.quorum"], ["rounds.quorum=1,"], sweeps * 2):
        with pytest.raises(UsageError, match="--sweep"):
            sweep(path, parse_spec({}), wrong, 0, said.append)


@pytest.mark.parametrize(
    ("sweeps", "says"),
    [
        (["rounds.quorum=1,2"] * 3, "at most two settings are supported, but 3 were given"),
        (["rounds.quorum"], "expected section.key=value,value"),
        (["rounds.quorum=1,,2"], "expected section.key=value,value"),
    ],
)
def test_what_makes_no_table_is_refused_before_anything_is_played(sweeps: list[str], says: str) -> None:
    with pytest.raises(UsageError, match=says):
        sweep(Path("no such file"), parse_spec({}), sweeps, 0, print)
