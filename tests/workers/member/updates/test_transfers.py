"""How long a fragment is on a worker's network, by what it moved lately."""

from contextlib import suppress
from types import SimpleNamespace

import pytest

from anabranch.workers.member.updates import transfers
from anabranch.workers.member.updates.transfers import Transfers


@pytest.fixture
def clock(monkeypatch):
    class Clock:
        now = 0.0

    monkeypatch.setattr(transfers, "time", SimpleNamespace(monotonic=lambda: Clock.now))
    return Clock


def move(measured, clock, seconds, *, size=100, way="up"):
    with measured.measured(way, size):
        clock.now += seconds


def test_nothing_is_known_of_one_transfer(clock):
    measured = Transfers([100, 100])
    move(measured, clock, 3.0)
    assert measured.transfer_s == 0
    move(measured, clock, 4.0)
    assert measured.transfer_s == 3.0


def test_an_outage_is_no_slow_network_but_what_stays_slow_is(clock):
    measured = Transfers([100])
    for seconds in (0.5, 0.5, 60.0, 60.0, 60.0):
        move(measured, clock, seconds)
    assert measured.transfer_s == 0.5
    move(measured, clock, 50.0)
    assert measured.transfer_s == 50.0


def test_it_is_that_of_the_slower_way_and_of_an_average_fragment(clock):
    measured = Transfers([100, 300, 1])
    for way, seconds in (("up", 3.0), ("up", 3.0), ("down", 1.0), ("down", 1.0)):
        move(measured, clock, seconds, size=300, way=way)
    assert measured.transfer_s == pytest.approx(3.0 * (401 / 3) / 300)
    move(measured, clock, 0.2, size=1)
    assert measured.transfer_s == pytest.approx(3.0 * (401 / 3) / 300), "of a tiny one only the delay is measured"


def test_several_at_once_are_one_sample(clock):
    measured = Transfers([100, 100])
    for _ in range(2):
        with measured.measured("down", 100), measured.measured("down", 100):
            clock.now += 4.0
    assert measured.transfer_s == 2.0


def test_what_fails_is_not_counted(clock):
    measured = Transfers([100])
    for _ in range(3):
        with suppress(OSError), measured.measured("up", 100):
            clock.now += 1.0
            raise OSError
    assert measured.transfer_s == 0


def test_pushes_wait_for_the_way_up_alone(clock):
    measured = Transfers([100])
    for way, seconds in (("up", 1.0), ("up", 2.0), ("down", 3.0), ("down", 4.0)):
        move(measured, clock, seconds, way=way)
    assert (measured.upload_s, measured.transfer_s) == (1.0, 3.0)
