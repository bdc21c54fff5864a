"""The confirming serving test follows its plan. `test_serving.py` starts the real processes behind `Beside`."""

import json
from contextlib import nullcontext
from itertools import pairwise

import pytest

from benchmarks.serving import blocks, confirmation
from benchmarks.serving.colocated import Seen


class Machine:
    """Synchronizes twice per block when it may choose, and misses the first scheduled time of every third block."""

    watched_s = 0.0
    served = trained = nullcontext

    def __init__(self, plays=1000):
        self.plays, self.schedules, self.count = plays, 0, 0

    def rest(self):
        self.count = 0

    def set(self, schedule=(), **_):
        self.schedules += bool(schedule)
        self.count = len(schedule) - (self.schedules % 3 == 1) if schedule else 2

    def play(self, requests, seconds):
        if self.plays == 0:
            raise KeyboardInterrupt
        self.plays -= 1
        return Seen([1.0] * self.count + [0.1] * (len(requests) - self.count), [], seconds, 8, self.count, 0)


def record(monkeypatch, machine, out):
    monkeypatch.setattr(blocks, "SETTLE_S", 0.0)
    monkeypatch.setattr(confirmation, "Beside", lambda trace: machine)
    confirmation.main(["--out", str(out)])
    return json.loads(out.read_text())


def test_random_timing_makes_up_for_missed_synchronizations(monkeypatch, tmp_path):
    played = record(monkeypatch, Machine(), tmp_path / "blocks.json")
    assert [block["random"]["synchronizations"] for block in played] == [1, 3, 2] * 15
    assert [block["random"]["late"] for block in played] == [1, 3, 2] * 15
    assert {block["workload-aware"]["synchronizations"] for block in played} == {2}


def test_an_interrupted_run_goes_on_with_its_objective_and_its_missed_synchronization(monkeypatch, tmp_path):
    out = tmp_path / "blocks.json"
    with pytest.raises(KeyboardInterrupt):
        record(monkeypatch, Machine(plays=confirmation.ALONE + 3), out)
    [first] = json.loads(out.read_text())
    second_machine = Machine(plays=2 * 44)
    second_machine.schedules = 1
    played = record(monkeypatch, second_machine, out)
    assert played[0] == first
    assert [block["random"]["synchronizations"] for block in played] == [1, 3, 2] * 15
    assert {block["objective_s"] for block in played} == {0.1}
    assert record(monkeypatch, Machine(plays=0), out) == played, "a complete run is not repeated"


def test_the_blocks_are_the_busiest_and_share_no_request():
    trace = confirmation.load("code")
    starts = confirmation.busiest_starts(trace, 45)
    assert all(later - earlier >= 40 for earlier, later in pairwise(starts))
    sizes = {start: len(blocks.cut(trace, start, 40)) for start in range(0, 3600, 40)}
    assert sorted(sizes[start] for start in starts) == sorted(sizes.values())[-45:]


def test_the_difference_is_a_share_of_all_requests():
    def played(*late):
        return [{"requests": n, "workload-aware": {"late": a}, "random": {"late": b}} for n, a, b in late]

    found = confirmation.difference(played(*[(100, 5, 7), (300, 10, 16)] * 4))
    assert found[:3] == pytest.approx((-2, -2, -2))
    assert found.p == pytest.approx(2 / 2**8, abs=0.001)
    mixed = confirmation.difference(played(*[(100, 5, 7), (100, 7, 5)] * 4))
    assert mixed.low < mixed.points == 0 < mixed.high
    assert mixed.p == 1


def test_the_manual_shows_all_planned_blocks():
    played = json.loads(confirmation.RESULTS.read_text())
    assert [block["begins_s"] for block in played] == confirmation.busiest_starts(confirmation.load("code"), 45)
    assert confirmation.table(played) in confirmation.PAGE.read_text()
