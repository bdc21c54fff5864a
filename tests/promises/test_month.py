"""A run that lasts: see `month.py`."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from anabranch._util.loops import run_async
from anabranch.queue.server.embedded import EmbeddedServer
from tests.conftest import ServerFactory
from tests.support.faults.growth import grown
from tests.support.faults.month import ALLOWED, STILL_S, Month, begun, table
from tests.support.faults.results import progress, write_results

DAYS = 30


@pytest.fixture(autouse=True)
def _unlogged() -> Iterator[None]:
    """pytest keeps every log record of a test: that alone would grow."""
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


async def play(server: EmbeddedServer, folder: Path, seed: int, days: int) -> Month:
    async with begun(server, folder, seed) as month:
        for day in range(days):
            await month.live(day)
    return month


@pytest.mark.release
def test_three_days_of_everything(server_factory: ServerFactory, tmp_path: Path, seed: int) -> None:
    month = run_async(play(server_factory(), tmp_path, seed, 3))
    assert month.happened.keys() >= {"long pause", "away below the quorum", "server killed", "synchronizer killed"}
    assert month.longest_still[0] < STILL_S


@pytest.mark.soak
@pytest.mark.timeout(1800)
def test_a_month_leaves_nothing_behind(server_factory: ServerFactory, tmp_path: Path, seed: int) -> None:
    started = time.monotonic()
    month = run_async(play(server_factory(), tmp_path, seed, DAYS))
    progress(table(month))
    figures = {"days": DAYS, "seconds": round(time.monotonic() - started), "happened": month.happened}
    still = {"longest_standstill_s": round(month.longest_still[0], 1), "after": month.longest_still[1]}
    write_results("month", seed, {**figures, **still, "allowed_growth": ALLOWED, "medians": month.meter.medians()})
    found = grown(month.meter.medians(), ALLOWED)
    assert not found, "; ".join(found)
