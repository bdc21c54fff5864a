"""How long a worker rests after a step, by a clock that only moves while it does."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from anabranch.queue.protocol.messages import Load
from anabranch.workers.member.heartbeat import Vitals
from anabranch.workers.session import rests
from anabranch.workers.session.rests import Rests


class Clock:
    """Also the event that wakes whoever rests: at these instants."""

    def __init__(self, *wakes: float) -> None:
        self.now, self.wakes = 0.0, list(wakes)

    def monotonic(self) -> float:
        return self.now

    def wait(self, seconds: float) -> bool:
        woken = bool(self.wakes) and self.wakes[0] < self.now + seconds
        self.now = self.wakes.pop(0) if woken else self.now + max(1e-6, seconds)  # no wait takes no time
        return woken

    def set(self) -> None:
        self.wakes.insert(0, self.now)

    def clear(self) -> None:
        pass


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(rests, "time", SimpleNamespace(monotonic=clock.monotonic))
    return clock


def resting(
    clock: Any, duty: float = 1.0, pressure: float | None = None, goes_on: bool = True
) -> tuple[Rests, Vitals]:
    vitals = Vitals()
    vitals.load = Load(pressure=pressure) if pressure is not None else None
    return Rests(duty, vitals, clock, lambda: goes_on, yields=pressure is not None), vitals


@pytest.mark.parametrize(
    ("duty", "pressure", "rested_s", "yielded_s"),
    [
        (1.0, None, 0.0, 0.0),
        (0.25, None, 6.0, 0.0),
        (1.0, 0.5, 2.0, 2.0),
        (0.5, 0.75, 8.0, 6.0),
        (1.0, 1.0, 38.0, 38.0),
    ],
)
def test_it_rests_for_its_share_of_the_time(
    clock: Clock, duty: float, pressure: float | None, rested_s: float, yielded_s: float
) -> None:
    """After a step of two seconds."""
    rests, vitals = resting(clock, duty, pressure)
    rests.rest(2.0, first=False)
    assert clock.now == pytest.approx(rested_s, abs=1e-3)
    assert (vitals.rest_s, vitals.yielded_s) == (
        pytest.approx(rested_s, abs=1e-3),
        pytest.approx(yielded_s, abs=1e-3),
    )


def test_the_first_step_says_nothing_of_those_to_come(clock: Clock) -> None:
    resting(clock, duty=0.25)[0].rest(100.0, first=True)
    assert clock.now == 0.0


@pytest.mark.parametrize(("duty", "pressure"), [(0.5, None), (1.0, 0.5)])
def test_who_was_stopped_for_a_night_rests_no_day(clock: Clock, duty: float, pressure: float | None) -> None:
    rests, _ = resting(clock, duty, pressure)
    rests.rest(2.0, first=False)
    before = clock.now
    rests.rest(8 * 3600.0, first=False)
    assert clock.now - before == pytest.approx(60.0, abs=1e-3)


@pytest.mark.parametrize(("goes_on", "rested_s"), [(True, 6.0), (False, 1.5)])
def test_a_boundary_in_between_ends_it_only_with_the_training(clock: Clock, goes_on: bool, rested_s: float) -> None:
    clock.wakes = [1.5]
    resting(clock, duty=0.25, goes_on=goes_on)[0].rest(2.0, first=False)
    assert clock.now == pytest.approx(rested_s, abs=1e-3)


def test_who_is_in_a_hurry_rests_no_more(clock: Clock) -> None:
    rests, _ = resting(clock, duty=0.25, pressure=0.5)
    rests.hurry()
    assert clock.wakes == [0.0], "whoever rests is woken"
    rests.rest(2.0, first=False)
    assert clock.now == 0.0
