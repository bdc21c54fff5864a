"""The copies that come home during a job leave the link to its updates."""

from types import SimpleNamespace

import pytest

from anabranch.launch.ssh import background_transfers
from anabranch.launch.ssh.background_transfers import MAX_YIELD_S, MergeWaits, TransferPacer
from anabranch.orchestrator.core.status.view import view
from tests.support.core.loop_job import LoopJob


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0)

    async def sleep(seconds):
        clock.now += seconds

    monkeypatch.setattr(background_transfers, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(background_transfers, "asyncio", SimpleNamespace(sleep=sleep))
    return clock


@pytest.mark.parametrize(("bytes_per_s", "round_trip_s"), [(2e5, 0.02), (2.5e6, 0.02), (2.5e6, 0.6)])
async def test_the_link_is_used_for_a_share_of_the_time_and_never_for_long(clock, bytes_per_s, round_trip_s):
    pacer = TransferPacer(0.25, 1 << 24, MergeWaits())
    turns_s = []
    left = 30_000_000
    while left:
        async with pacer.turn(left) as count:
            turns_s.append(round_trip_s + count / bytes_per_s)
            clock.now += turns_s[-1]
        left -= count
    assert clock.now == pytest.approx(4 * sum(turns_s), rel=0.05)
    assert 0.2 < max(turns_s) - round_trip_s < 0.7


@pytest.mark.parametrize(("idle", "waited_s"), [("", 0), ("a", 0), ("ab", MAX_YIELD_S)])
async def test_no_turn_begins_while_all_workers_wait_unless_that_lasts(clock, idle, waited_s):
    job = LoopJob("a", "b")
    job.run(1, "a", "b")
    for name in idle:
        job.report(name, idle=True)
    waits = MergeWaits()
    waits.update(view(job.bench.state, job.bench.now))
    async with TransferPacer(0.25, 1 << 24, waits).turn(1):
        assert clock.now == pytest.approx(waited_s, abs=0.5)
