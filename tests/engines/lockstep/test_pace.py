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

    def step(examples, part_s, exchange_s=0.25):
        measured.await_deal()
        measured.begin_part(Deal(replicas=[1, 2], parts=[examples, 8 - examples]))
        clock.now += part_s
        measured.end_part(examples)
        clock.now += exchange_s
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


def test_a_long_part_shows_the_speed_at_once_unless_it_is_the_first(timed):
    measured, step = timed
    step(4, 100.0)
    step(4, 7.0)
    assert measured.speeds()[0] == pytest.approx(4 / 8)


def test_the_wait_for_a_slower_worker_is_forgotten_once_the_parts_suit_the_speeds(timed):
    measured, step = timed
    for _ in range(5):
        step(4, 1.0, exchange_s=4.0)
    shown = []
    for _ in range(3):
        step(6, 1.5)
        shown.append(measured.exchange_s)
    assert shown == [0, 0, pytest.approx(0.25)]


def test_a_small_part_that_wastes_the_gpu_does_not_lower_the_speed_alone(timed):
    measured, step = timed
    for examples in (8, 8, 2, 2, 2):
        step(examples, 1.0)
    assert measured.speeds() == pytest.approx((2 / 2, 8 / 2))


@pytest.mark.parametrize(("trained", "step_s"), [(2, 14.0), (6, 10.0), (8, 8.0)])
def test_the_first_estimate_is_the_more_cautious_the_fewer_examples_it_has_seen(timed, trained, step_s):
    measured, _ = timed
    measured.begin_part(Deal(replicas=[1], parts=[8]))
    pace.time.now += trained
    assert not measured.has_timed_a_part
    assert measured.first_estimate(trained) == pytest.approx(8 / step_s)
