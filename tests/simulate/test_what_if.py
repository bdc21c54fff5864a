"""A recorded run's machines, found in its journal and played under other settings."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from anabranch._util.recordings import segments
from anabranch.errors import UsageError
from anabranch.orchestrator.core.events import Saved
from anabranch.orchestrator.core.state import FragmentState, State
from anabranch.orchestrator.replay.journal import FOLDER, Journal, JournaledCore
from anabranch.settings import changed
from anabranch.simulate import what_if as module
from anabranch.simulate import world
from anabranch.simulate.engine import Engine
from anabranch.simulate.fleet import SimulatedMachine, play
from anabranch.simulate.what_if import SPREAD, Recording, Seen, read_recording, what_if
from anabranch.spec import parse_spec

MACHINES = [
    SimulatedMachine("box", 0.25),
    SimulatedMachine("laptop", 1.0, tokens=16, up_s=0.5, joins_at=10.0, leaves_at=50.0),
]
SPEC = parse_spec({"rounds": {"fragments": 4, "inner_steps": 16}})


def record(directory: Path, monkeypatch: pytest.MonkeyPatch, seconds: float) -> world.World:
    """Play, with a journal as a live synchronizer writes it."""
    journal = Journal(directory)

    def recorded(state: State, around: world.World) -> Engine:
        return Engine(state, around, lambda state: JournaledCore(state, journal, "a test"))

    with monkeypatch.context() as patched:
        patched.setattr(world, "Engine", recorded)
        played = play(SPEC, MACHINES, seconds)
    journal.close()
    return played


def test_machines_are_found_as_they_were(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    record(tmp_path, monkeypatch, 60.0)
    box, laptop = sorted(read_recording(segments(tmp_path / FOLDER)).machines(), key=lambda machine: machine.name)
    assert (box.step_s, laptop.step_s) == pytest.approx((0.25, 1.0), rel=0.05)
    assert (box.tokens, laptop.tokens) == (64, 16)
    assert laptop.joins_at == pytest.approx(10.0, abs=1.5)
    assert laptop.leaves_at == pytest.approx(50.0, abs=1.5)
    assert laptop.up_s == pytest.approx(0.5, abs=0.3)


@pytest.mark.slow
def test_the_same_settings_give_what_was_recorded_and_others_something_else(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    record(tmp_path, monkeypatch, 60.0)
    recording = read_recording(segments(tmp_path / FOLDER))
    found = what_if(recording, changed(SPEC, ["rounds.inner_steps=64"]))
    recorded, played, other = found["rows"]
    assert played["tokens_merged"] == pytest.approx(recorded["tokens_merged"], rel=0.1)
    assert played["rounds_per_minute"] == pytest.approx(recorded["rounds_per_minute"], rel=0.1)
    assert other["rounds_per_minute"] < 0.4 * recorded["rounds_per_minute"]


def test_what_was_merged_before_the_recording_is_not_counted() -> None:
    state = State(SPEC, "x", fragments=[FragmentState(0, 10, b"")], counts={"all arrived": 7})
    recording = Recording(state, 0.0)
    state.count("grace expired", 3)
    recording.watch(state, Saved("", ""), 60.0)
    recorded = what_if(recording, SPEC)["rows"][0]
    assert recorded == {"name": "recorded", "rounds_per_minute": 3, "tokens_merged": 0, "goodput": None}


def test_who_takes_part_again_is_who_trained() -> None:
    recording = Recording(State(SPEC, "x"), 100.0)
    recording.incarnations = {
        1: Seen("box", 100.0, 160.0, step_s=0.25, tokens=64, answers_s=[1.0, 0.5]),
        2: Seen("home", 110.0, 150.0, step_s=1.0, tokens=16, answers_s=[9.0, 2.0]),
        3: Seen("parcels", 110.0, 150.0, step_s=1.0, tokens=16, transfer_s=7.0),
        4: Seen("idle", 110.0, 150.0),
    }
    assert recording.latency_s == 0.25, "there and back in the quickest answer"
    assert recording.machines() == [
        SimulatedMachine("box.1", 0.25, SPREAD, 64, up_s=0.0, joins_at=0.0, leaves_at=60.0),
        SimulatedMachine("home.2", 1.0, SPREAD, 16, up_s=1.5, joins_at=10.0, leaves_at=50.0),
        SimulatedMachine("parcels.3", 1.0, SPREAD, 16, up_s=7.0, joins_at=10.0, leaves_at=50.0),
    ]


def test_a_run_that_would_be_decided_otherwise_now_is_not_played(monkeypatch: pytest.MonkeyPatch) -> None:
    differs = SimpleNamespace(difference="round 3")
    monkeypatch.setattr(module, "replay_decisions", lambda paths, watch: differs)
    with pytest.raises(UsageError, match="the journal does not replay: round 3"):
        read_recording([])
    differs.difference = None
    with pytest.raises(UsageError, match="recording has 0 s of training"):
        read_recording([])


def test_a_few_seconds_say_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    record(tmp_path, monkeypatch, 2.0)
    with pytest.raises(UsageError, match="at least 5 s are needed"):
        read_recording(segments(tmp_path / FOLDER))
