"""Counting the batches of an iterable gives up only on one that keeps yielding them."""

from itertools import count
from types import SimpleNamespace

import pytest

from anabranch.errors import UsageError
from anabranch.workers.sampling import iterables


@pytest.fixture
def slow_starter(monkeypatch):
    """Returns an iterable that needs five minutes for its first batch, and a second for each further one."""
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(iterables, "time", SimpleNamespace(monotonic=lambda: clock.now))

    def batches(numbers):
        for number in numbers:
            clock.now += 1 if number else 300
            yield number

    return lambda numbers: iterables.Batches(batches(numbers))


def test_the_wait_for_the_first_batch_does_not_count(slow_starter):
    assert slow_starter(range(6)).count(None) == 6


def test_an_endless_one_is_still_refused(slow_starter):
    with pytest.raises(UsageError, match="did not end within 32 batches"):
        slow_starter(count()).count(None)
