"""Data ranges between the I/O thread and the training loop."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import numpy as np
import pytest

from anabranch._util.shuffle import item_order
from anabranch.errors import UsageError
from anabranch.queue.protocol.messages import Lease, Leases, RangeRequest
from anabranch.workers.member.steps import data_ranges
from anabranch.workers.member.steps.data_ranges import PREFETCHED_RANGES, DataFeed, RangeRequests
from anabranch.workers.member.updates.ledger import Ledger
from tests.support.wait import wait_until

SEED = 3
LENGTH = 10


def lease(number: int, range_: int = 0, *, epoch: int = 0, start: int = 0, stop: int = LENGTH) -> Lease:
    return Lease(number=number, epoch=epoch, range=range_, first=range_ * LENGTH, start=start, stop=stop)


class Bench:
    def __init__(self) -> None:
        self.asked = 0
        self.ledger = Ledger(1)
        self.ledger.adopt(0, 0)
        self.feed = DataFeed(100, "ab" * 16, SEED, self.ledger, self._hungry)

    def _hungry(self) -> None:
        self.asked += 1

    def next(self, count: int) -> list[int]:
        items = self.feed.next(count, 0.0)
        return [int(index) for index in items.indices] if items is not None else []


@pytest.fixture
def bench(monkeypatch: pytest.MonkeyPatch) -> Bench:
    """Where no time passes, so that no speed is known."""
    monkeypatch.setattr(data_ranges.time, "monotonic", lambda: 0.0)
    return Bench()


def items_of(range_: int, epoch: int = 0) -> list[int]:
    return [int(index) for index in range_ * LENGTH + item_order(LENGTH, SEED, epoch, range_)]


def test_items_come_in_the_order_of_seed_epoch_and_range(bench: Bench) -> None:
    bench.feed.take([lease(1, 4)])
    assert bench.next(3) + bench.next(3) + bench.next(9) == items_of(4)
    assert bench.next(1) == []


def test_what_is_in_hand_ends_with_its_incarnation(bench: Bench) -> None:
    bench.feed.take([lease(1, 4)], exhausted=True)
    assert bench.next(3)
    bench.feed.drop()
    assert bench.next(3) == []
    assert not bench.feed.idle, "the next one may be given more"
    bench.feed.restart(Ledger(1))
    bench.feed.take([lease(1, 7)])
    assert bench.next(9) == items_of(7)[:9]


def test_a_batch_may_span_ranges_of_one_epoch(bench: Bench) -> None:
    bench.feed.take([lease(1, 4), lease(2, 7), lease(3, 1, epoch=1)])
    assert bench.next(15) == items_of(4) + items_of(7)[:5]
    assert bench.next(15) == items_of(7)[5:], "not into the next epoch"
    assert bench.next(15) == items_of(1, epoch=1)


def test_a_range_that_comes_back_goes_on_where_it_was(bench: Bench) -> None:
    bench.feed.take([lease(1, 4, start=6)])
    assert bench.next(20) == items_of(4)[6:]


def test_it_is_hungry_before_it_is_empty(bench: Bench) -> None:
    bench.feed.take([lease(n, n) for n in range(1, PREFETCHED_RANGES + 1)])
    assert bench.feed.wanted == 0
    bench.next(1)
    assert bench.asked == 0
    for _ in range(LENGTH - 1):
        bench.next(1)
    assert bench.asked == 1, "once a range has ended, however much is left in the other"
    assert bench.feed.wanted == 1


def test_a_lease_is_taken_once(bench: Bench) -> None:
    bench.feed.take([lease(1, 4)])
    bench.feed.take([lease(1, 4), lease(2, 5)])
    assert bench.next(100) == items_of(4) + items_of(5)


def test_another_dataset_ends_the_loop_with_what_to_do(bench: Bench) -> None:
    bench.feed.take([], refused="the dataset has 3 items, the run's has 4: every worker needs the same copy")
    with pytest.raises(UsageError, match="every worker needs the same copy"):
        bench.feed.next(1, 0.0)
    assert bench.feed.wanted == 0


@pytest.mark.parametrize("bad", [lease(1, 10), lease(1, 9, stop=11), lease(1, 0, start=10)])
def test_a_range_outside_the_dataset_is_not_trained_on(bench: Bench, bad: Lease) -> None:
    bench.feed.take([bad])
    with pytest.raises(UsageError, match="does not lie within"):
        bench.feed.next(1, 0.0)


def test_idle_is_who_has_nothing_and_gets_nothing(bench: Bench) -> None:
    bench.feed.take([lease(1, 4)], exhausted=True)
    assert not bench.feed.idle
    bench.next(100)
    idle = bench.feed.idle
    bench.feed.take([lease(2, 5)])
    assert (idle, bench.feed.idle) == (True, False)


def test_who_was_out_of_data_is_idle_no_longer_than_that(bench: Bench) -> None:
    bench.feed.take([], exhausted=True)
    assert bench.feed.idle
    bench.feed.take([lease(1, 4)])
    assert len(bench.next(100)) == LENGTH
    assert not bench.feed.idle, "there may be more where that came from"


def test_what_the_run_does_not_know_of_is_given_up(bench: Bench) -> None:
    bench.feed.take([lease(1, 4), lease(2, 5)])
    bench.feed.keep([lease(2, 5)])
    assert bench.next(100) == items_of(5)


def test_of_a_range_that_is_no_longer_ours_nothing_is_trained_on(bench):
    bench.feed.take([lease(1, 4), lease(2, 5)])
    bench.ledger.keep_leases([2])
    assert bench.next(3) == items_of(5)[:3]


@pytest.mark.parametrize(("same_timeline", "left"), [(True, [4, 5, 6]), (False, [5, 6])])
def test_after_a_gap_the_run_says_which_ranges_are_ours(bench, same_timeline, left):
    """Under a new timeline the others are somebody else's, or will be."""
    requests = RangeRequests()
    listed = [lease(2, 5), lease(3, 6)]
    requests.caught_up(listed, same_timeline=same_timeline)
    requests.answered(Leases(incarnation=7, timeline="", leases=listed))
    requests.end()
    requests.use(bench.feed, bench.ledger)
    requests.answered(Leases(incarnation=7, timeline="", leases=[lease(1, 4), lease(2, 5)]))
    requests.caught_up(listed, same_timeline=same_timeline)
    assert bench.next(100) == [item for range_ in left for item in items_of(range_)]
    requests.answered(Leases(incarnation=7, timeline="", leases=[lease(4, 7)]))
    requests.end()
    assert bench.next(100) == []


def test_a_new_incarnation_begins_with_nothing(bench: Bench) -> None:
    bench.feed.take([lease(5, 4)])
    bench.feed.restart(Ledger(1))
    assert bench.next(5) == []
    bench.feed.take([lease(1, 6)])
    assert bench.next(100) == items_of(6)


def test_whoever_waits_is_woken(bench: Bench) -> None:
    def grant() -> None:
        bench.feed.take([lease(1, 4)])

    timer = threading.Timer(0.05, grant)
    timer.start()
    items = bench.feed.next(LENGTH, 30.0)
    timer.join()
    assert items is not None
    np.testing.assert_array_equal(items.indices, items_of(4))


def test_a_refusal_ends_with_its_incarnation(bench: Bench) -> None:
    bench.feed.take([], refused="another dataset")
    assert bench.feed.wanted == 0
    with pytest.raises(UsageError, match="another dataset"):
        bench.next(1)
    bench.feed.restart(Ledger(1))
    assert bench.feed.wanted == PREFETCHED_RANGES
    assert bench.next(1) == []


def test_ranges_last_for_a_while_without_the_server(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """The faster a worker, the more it has in hand."""
    now = 0.0
    monkeypatch.setattr(data_ranges.time, "monotonic", lambda: now)
    bench.feed.take([lease(1, 1), lease(2, 2)])
    for _ in range(3):
        bench.next(2)
        now += 1.0  # half a second for each item: 120 of them are a minute's
    assert bench.next(2)
    assert bench.feed.wanted == 11, "12 items are there, and 108 are missing in ranges of 10"
    bench.feed.take([lease(number, 3) for number in range(3, 20)])
    assert bench.feed.wanted == 0, "more than enough"
    assert bench.asked == 3, "from the second time on, when the speed is known"


def test_nobody_is_too_fast_for_a_request(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    monkeypatch.setattr(data_ranges.time, "monotonic", lambda: now)
    bench.feed.take([lease(1, 1), lease(2, 2)])
    for _ in range(2):
        bench.next(2)
        now += 1e-3
    assert bench.feed.wanted == 64, "of thousands that a minute takes: one with more would be refused"


async def test_ranges_are_asked_for_until_there_is_an_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    """And less often once it was that there are none."""
    bench, requests, asked, patience = Bench(), RangeRequests(), list[Any](), list[float]()
    timeout = asyncio.timeout

    def at_once(seconds: float) -> Any:
        patience.append(seconds)
        return timeout(0)

    answers = {
        3: Leases(incarnation=7, timeline="", exhausted=True),
        4: Leases(incarnation=7, timeline="", leases=[lease(8, 4), lease(9, 5)]),
    }

    async def post(message: Any) -> None:
        asked.append(message)
        if (answer := answers.get(len(asked))) is not None:
            requests.answered(answer)

    monkeypatch.setattr(asyncio, "timeout", at_once)
    requests.use(bench.feed, bench.ledger)
    asking = asyncio.create_task(requests.ask(7, post, heartbeat_s=2.0), name="ask")
    await wait_until(lambda: len(patience) == 5, "it has what it needs")
    assert len(bench.next(LENGTH)) == LENGTH
    requests.wake()
    await wait_until(lambda: len(asked) > 4, "it needs more")
    asking.cancel()
    await asyncio.gather(asking, return_exceptions=True)
    assert patience[:5] == [6.0, 6.0, 6.0, 20.0, 6.0]
    first = RangeRequest(incarnation=7, items=100, fingerprint="ab" * 16, wanted=2, after=0)
    assert asked[:5] == [first] * 4 + [first.model_copy(update={"wanted": 1, "after": 9})]
