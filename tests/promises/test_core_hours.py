"""Hours of the decision core under everything that can happen, its promises checked after each event.

    ANABRANCH_HOURS=10000 make promises    # a night on two cores

A seed that fails is shrunk to its shortest list of events.
"""

from __future__ import annotations

import os
import time
from concurrent.futures import ProcessPoolExecutor, as_completed
from multiprocessing import get_context

import pytest

from tests.support.core.scenarios import ADOPTIONS, START, random_plan
from tests.support.core.shrink import shortest
from tests.support.core.world import Plan, World
from tests.support.faults.results import progress, write_results

HOURS = "ANABRANCH_HOURS"  # simulated ones, in which somebody comes, dies, lies or fails over all the time
DEFAULT_HOURS = 300.0
LENGTH = 1000  # events of a plan, besides those that follow from them
FIRST_SEED = 1_000_000  # not those of the quick tests


def play(seed: int, plan: Plan) -> tuple[float, str]:
    """Simulated hours, and what went wrong."""
    world = World(seed, 1 + seed % 3, 1 + seed % 2, ADOPTIONS[seed % 2])
    try:
        world.run(START + plan)
    except Exception as error:  # a broken promise, or a core that cannot go on
        return world.now / 3600, f"{type(error).__name__}: {error}"
    return world.now / 3600, ""


def play_seed(seed: int) -> tuple[float, str]:
    """The same; what goes wrong does so in the shortest plan."""
    plan = random_plan(seed, LENGTH)
    hours, wrong = play(seed, plan)
    if wrong:
        short = shortest(plan, lambda part: bool(play(seed, part)[1]))
        wrong = f"seed {seed}, {short}: {play(seed, short)[1]}"
    return hours, wrong


def test_a_failing_plan_is_shrunk_to_what_it_needs() -> None:
    plan = [number % 50 for number in range(997)]
    assert shortest(plan, lambda part: 7 in part and 31 in part[part.index(7) :]) == [7, 31]
    assert len(shortest(plan, lambda part: len(part) >= 5)) == 5


@pytest.mark.soak
@pytest.mark.timeout(0)
def test_hours_under_everything_that_can_happen() -> None:
    wanted, played, seeds, said = float(os.environ.get(HOURS) or DEFAULT_HOURS), 0.0, 0, time.monotonic()
    processes = os.cpu_count() or 1
    with ProcessPoolExecutor(processes, mp_context=get_context("spawn")) as pool:
        waiting = {pool.submit(play_seed, FIRST_SEED + number) for number in range(2 * processes)}
        while waiting:
            done = next(as_completed(waiting))
            waiting.remove(done)
            hours, wrong = done.result()
            assert not wrong, wrong
            played, seeds = played + hours, seeds + 1
            if played < wanted:
                waiting.add(pool.submit(play_seed, FIRST_SEED + seeds + len(waiting)))
            if time.monotonic() - said > 10:
                said = time.monotonic()
                progress(f"{played:,.0f} of {wanted:,.0f} hours, {seeds:,} seeds")
    write_results("core_hours", FIRST_SEED, {"hours": round(played), "seeds": seeds, "events_each": LENGTH})
