"""Which fragments a worker copies before they are called for: only one whose steps outlast many calls."""

from __future__ import annotations

import math

import pytest

from anabranch.queue.protocol.messages import Call
from anabranch.workers.member.updates.call_forecast import CallForecast


class Clock:
    now = 100.0


def receive(forecast: CallForecast, clock: Clock, *calls: tuple[float, int, int]) -> None:
    """When, round, fragment."""
    for at, number, fragment in calls:
        clock.now = at
        forecast.receive(Call(round=number, fragment=fragment, timeline="", base=0, called=[]))


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def forecast(clock: Clock) -> CallForecast:
    """A call every two seconds, for one fragment of four after the other."""
    made = CallForecast(lambda: clock.now)
    receive(made, clock, (100.0, 1, 0), (102.0, 2, 1), (104.0, 3, 2))
    return made


def test_the_spacing_of_calls_grows_once_they_stop(forecast: CallForecast, clock: Clock) -> None:
    assert CallForecast(lambda: clock.now).spacing_s == math.inf
    assert forecast.spacing_s == 2.0
    clock.now = 134.0
    assert forecast.spacing_s == 30.0


@pytest.mark.parametrize(
    ("step_s", "due"), [(0.9, []), (1.0, []), (1.5, [3]), (3.0, [3]), (4.0, [3, 0]), (60.0, [3, 0, 1, 2])]
)
def test_those_are_due_that_a_long_step_would_miss(forecast: CallForecast, step_s: float, due: list[int]) -> None:
    assert forecast.due(step_s, 4) == due


def test_nothing_is_foreseen_before_two_calls(clock: Clock) -> None:
    forecast = CallForecast(lambda: clock.now)
    assert forecast.due(60.0, 4) == []
    receive(forecast, clock, (100.0, 1, 0))
    assert forecast.due(60.0, 4) == []


def test_a_call_that_comes_again_tells_nothing(forecast: CallForecast, clock: Clock) -> None:
    receive(forecast, clock, (105.0, 3, 0), (105.0, 2, 0))
    clock.now = 104.0
    assert forecast.due(1.5, 4) == [3]


def test_while_no_call_comes_only_so_many_are_due_as_a_step_can_miss(forecast: CallForecast, clock: Clock) -> None:
    clock.now = 3600.0
    assert forecast.due(2.0, 4) == [3, 0]


def test_a_worker_that_the_rounds_await_takes_one_snapshot_for_one_call_per_step(forecast, clock):
    clock.now = 105.9
    assert forecast.due(2.0, 4) == [3, 0]
    assert forecast.due(2.0, 4, is_awaited=True) == [3]
    assert forecast.due(8.0, 4, is_awaited=True) == [3, 0, 1, 2]


def test_the_time_between_calls_follows_slowly(forecast: CallForecast, clock: Clock) -> None:
    receive(forecast, clock, (112.0, 4, 3))  # 8 s: expected every 3.5 s from now on
    assert forecast.due(1.7, 4) == []
    assert forecast.due(2.7, 4) == [0]
