"""Flat: thousands of rounds and hundreds of incarnations, and nothing grows.

Measured while rounds go on and guests come and go: memory, descriptors and tasks of the process that holds the
synchronizer (and, here, the workers), entries, keys and memory of the server. After a warm-up the median of an
earlier window is compared with that of a later one: what is left behind once per round or per incarnation shows.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest

from anabranch._util.loops import run_async
from anabranch.queue.client.url import RunUrl
from anabranch.spec import RunSpec
from anabranch.workers.member.synthetic import Pace, SyntheticWorker
from tests.conftest import ServerFactory
from tests.support.faults.growth import Meter, grown
from tests.support.faults.results import progress, write_results
from tests.support.harness import Bench, bench, make_spec
from tests.support.wait import wait_until

RESIDENTS = 2  # workers that stay
GUESTS_AT_ONCE = 3
GUEST_STEPS = 5
FRAGMENTS = 8
ELEMENTS = 8192  # parameters per fragment: a version that is kept by mistake is 32 KiB
SAMPLES = 24  # the first third is warm-up, the medians of the other two are compared
MOST_S = 600.0  # for any one step of it, on a slow machine
SHORT, LONG = (360, 60), (10_000, 1000)  # rounds and incarnations

#: What a figure may grow by from the middle third to the last. The short form has 120 rounds and 20 incarnations
#: between the middles of the two: one thing left behind by each of them is more than this.
ALLOWED: dict[str, float] = {
    "resident_bytes": 3e6,
    "python_blocks": 2500,
    "descriptors": 12,
    "tasks": 16,
    "stream_entries": 80,
    "blob_keys": 60,
    "other_keys": 12,
    "state_fields": 12,
    "ledger_fields": 100,
    "server_bytes": 2e6,
}
KEPT_BRIEFLY: dict[str, float] = {
    "core.state.DEPARTED_KEPT": 4,
    "core.state.EARLIER_KEPT": 4,
    "core.rounds.opening.ROUNDS_KEPT": 8,
    "model.duplicates.MERGES_UNTIL_FORGOTTEN": 8,
    "reporting.history.NAMES_KEPT": 6,
    "reporting.history.RUN_ROWS": 4,
    "reporting.history.MEMBER_ROWS": 4,
    "reporting.recent.RATE_WINDOW_S": 2.0,
    "reporting.history.WRITE_EVERY_S": 0.5,
    "reporting.event_log._RECENT": 20,
}


def flat_spec(run: str) -> RunSpec:
    """As many rounds a second as this machine makes; everything that is kept for a while is kept briefly."""
    return make_spec(
        run,
        rounds={"fragments": FRAGMENTS, "inner_steps": 1, "in_flight": FRAGMENTS, "deadline_min_s": 1.0},
        limits={"broadcast_length": 100, "tape_length": 100, "superseded_ttl_s": 1.0, "blob_ttl_s": 5.0},
        workers={"heartbeat_s": 0.5},  # Each sample waits until the silent guests have expired.
        checkpoint={"every_s": 1.0, "keep": 2},
        task={"options": {"tensors": FRAGMENTS, "size": ELEMENTS}},
    )


@pytest.fixture(autouse=True)
def _frequent_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    """Rounds follow reports."""
    monkeypatch.setattr("anabranch.workers.member.heartbeat.USUAL_INTERVAL_S", 0.02)


@pytest.fixture(autouse=True)
def _short_memories(monkeypatch: pytest.MonkeyPatch) -> None:
    """These stores are bounded. At their usual sizes they would still fill after the warm-up, which looks like a
    leak, and the more so the longer the test takes."""
    for name, value in KEPT_BRIEFLY.items():
        monkeypatch.setattr(f"anabranch.orchestrator.{name}", value)


@pytest.fixture(autouse=True)
def _unlogged() -> Iterator[None]:
    """pytest keeps every log record of a test: that alone would grow."""
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


class Guests:
    """Incarnations that come, contribute and go, spread over the rounds; some go without a word."""

    def __init__(self, run: Bench, rounds: int, incarnations: int) -> None:
        self.gone = 0
        self._here = 0
        self._admitted = asyncio.Event()
        self._admitted.set()
        self._run = run
        self._every = rounds / incarnations
        self._numbers = iter(range(incarnations))

    async def host(self) -> None:
        """One guest after the other until the last has gone."""
        for number in self._numbers:
            await wait_until(partial(self._is_due, number), f"guest {number} is due", MOST_S)
            while not self._admitted.is_set():  # it may be cleared again before this task goes on
                await self._admitted.wait()
            # A name of its own, or one that comes again and again.
            await self._visit(f"guest-{number}" if number % 4 else "regular", farewell=number % 8 not in {1, 2, 3})
            self.gone += 1

    @asynccontextmanager
    async def away(self) -> AsyncIterator[None]:
        """Nobody visits meanwhile: what three guests hold while they are here would hide what is left behind."""
        self._admitted.clear()
        await wait_until(lambda: self._here == 0, "every guest has gone")
        await wait_until(lambda: len(self._run.state.members) <= RESIDENTS, "the silent ones have expired")
        yield
        self._admitted.set()

    def _is_due(self, number: int) -> bool:
        return sum(self._run.versions()) >= number * self._every

    async def _visit(self, name: str, *, farewell: bool) -> None:
        worker = SyntheticWorker(self._run.url, name, Pace(step_s=0.01))
        task = asyncio.create_task(worker.run(lambda: farewell and worker.step >= GUEST_STEPS), name=name)
        self._here += 1
        try:
            if farewell:
                await task
            else:
                await wait_until(lambda: task.done() or worker.step >= GUEST_STEPS, f"{name} has trained")
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            self._here -= 1


async def busy(url: str, directory: Path, rounds: int, incarnations: int) -> Meter:
    """Residents at work, guests coming and going, and samples at even distances."""
    async with bench(url, flat_spec(RunUrl.parse(url).run), directory=directory, look_back=False) as run:
        for number in range(RESIDENTS):
            run.add(f"resident-{number}", Pace(step_s=0.005))
        guests, meter = Guests(run, rounds, incarnations), Meter(run.redis, run.keys)
        async with asyncio.TaskGroup() as group:
            for number in range(GUESTS_AT_ONCE):
                group.create_task(guests.host(), name=f"host {number}")
            for sample in range(1, SAMPLES + 1):
                done = partial(_is_done, run, guests, rounds * sample / SAMPLES, incarnations * sample / SAMPLES - 4)
                await wait_until(done, f"sample {sample} of {SAMPLES}", MOST_S)
                async with guests.away():
                    await meter.take()
                _show(run, guests, meter)
        await wait_until(lambda: len(run.state.members) == RESIDENTS, "every guest's books are closed")
        assert run.state.counts.get("ledger mismatches", 0) == 0
    return meter


def _is_done(run: Bench, guests: Guests, rounds: float, incarnations: float) -> bool:
    return sum(run.versions()) >= rounds and guests.gone >= incarnations


def _show(run: Bench, guests: Guests, meter: Meter) -> None:
    figures = "  ".join(f"{name} {value:,.0f}" for name, value in meter.samples[-1].items())
    progress(f"{sum(run.versions()):6} rounds {guests.gone:5} gone  {figures}")


def check_flat(meter: Meter) -> None:
    found = grown(meter.medians(), ALLOWED)
    assert not found, "; ".join(found)


@pytest.mark.release
def test_hundreds_of_rounds_and_dozens_of_incarnations_leave_nothing_behind(
    server_factory: ServerFactory, run_name: str, tmp_path: Path
) -> None:
    url = f"{server_factory().url}?run={run_name}"
    check_flat(run_async(busy(url, tmp_path, *SHORT)))


@pytest.mark.soak
@pytest.mark.timeout(3600)
def test_ten_thousand_rounds_and_a_thousand_incarnations_leave_nothing_behind(
    server_factory: ServerFactory, run_name: str, tmp_path: Path, seed: int
) -> None:
    url, started = f"{server_factory().url}?run={run_name}", time.monotonic()
    meter = run_async(busy(url, tmp_path, *LONG))
    rounds, incarnations = LONG
    figures = {"rounds": rounds, "incarnations": incarnations, "seconds": round(time.monotonic() - started)}
    write_results("flat", seed, {**figures, "allowed_growth": ALLOWED, "medians": meter.medians()})
    check_flat(meter)
