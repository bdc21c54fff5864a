"""A worker's measured speeds in lockstep, on a clock that the test moves."""

import pytest

from anabranch.engines.lockstep import pace
from anabranch.queue.protocol.messages import Deal


class Clock:
    now = 0.0

    def monotonic(self):
        return self.now


@pytest.fixture
def timed(monkeypatch):
    """Returns the pace of a job with a batch of 8, and a function that makes one step."""
    clock = Clock()
    monkeypatch.setattr(pace, "time", clock)
    measured = pace.StepPace(8, 8)

    def step(examples, part_s):
        measured.await_deal()
        measured.begin_part(Deal())
        clock.now += part_s
        measured.end_part(examples)
        clock.now += 0.25
        measured.end_exchange()
        clock.now += 1.0

    return measured, step


def test_a_first_step_that_compiles_costs_a_worker_no_part(timed):
    measured, step = timed
    step(4, 100.0)
    assert measured.speeds() == (0.0, pytest.approx(0.04))
    for _ in range(3):
        step(4, 1.0)
    assert measured.speeds() == pytest.approx((4 / 2, 8 / 3))
    assert measured.exchange_s == pytest.approx(0.25)


def test_a_small_part_that_wastes_the_gpu_does_not_lower_the_speed_alone(timed):
    measured, step = timed
    for examples in (8, 8, 2, 2, 2):
        step(examples, 1.0)
    assert measured.speeds() == pytest.approx((2 / 2, 8 / 2))
