"""Test the planner on seeded fleets and long jobs, in virtual time.

python -m benchmarks.planning                  runs all seeds, and rewrites the tables in the docs
python -m benchmarks.planning --seeds 3 17     only prints these
python -m benchmarks.planning --trace 17       shows each decision of the host
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Sequence
from pathlib import Path

from benchmarks.common.tables import rewrite
from benchmarks.planning import runs, tables
from benchmarks.planning.fixed_plans import best_fixed
from benchmarks.planning.host import Host
from benchmarks.planning.scenarios import Scenario, draw
from benchmarks.planning.world import Orders, World

NOTES = Path(__file__).with_name("README.md")
RESULTS = Path(__file__).parents[2] / "docs/results/planning.json"
SEEDS = range(2000, 2200)  # The planner was developed on lower ones.
NEIGHBORS = {"worker": Scenario.without_last_worker, "link": Scenario.with_faster_link}


def _say(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def _describe(orders: Orders) -> str:
    amounts = " ".join(f"w{index}={amount:.3g}" for index, amount in orders.amounts.items())
    return f"{amounts}, H {orders.inner_steps}, discount {orders.discount:.1f}, resting {sorted(orders.resting)}"


def trace(scenario: Scenario) -> None:
    shown = ""

    def watch(world: World, host: Host) -> None:
        nonlocal shown
        orders = _describe(world.orders)
        for text in [*host.notes, *([orders] if orders != shown else [])]:
            _say(f"{world.now:6.0f} s {world.position / world.job.steps:4.0%}  {text}")
        shown = orders

    _say(f"{scenario.describe()}\n{scenario.job}")
    result = runs.run(scenario, watch)
    seconds, fixed = best_fixed(scenario)
    _say(f"planned: {result.speedup:.3f}×, reported as {result.reported:.3f}×, drift {result.drift:.2f}")
    _say(f"best fixed plan: {scenario.alone_s / seconds:.3f}× with {_describe(fixed)}")


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, nargs="+")
    parser.add_argument("--trace", type=int, nargs="+", metavar="SEED")
    parser.add_argument("--neighbor", choices=NEIGHBORS, help="trace with one worker fewer, or a faster link")
    options = parser.parse_args(arguments)
    if options.trace:
        for scenario in map(draw, options.trace):
            trace(NEIGHBORS[options.neighbor](scenario) if options.neighbor else scenario)
        return
    comparisons = []
    for one in map(runs.compare, options.seeds or SEEDS):
        comparisons.append(one)
        if missed := tables.misses(one):
            _say(f"seed {one.seed}, {one.planned:.2f}×: {missed} ({draw(one.seed).describe()})")
    _say(tables.summary(comparisons))
    if not options.seeds:
        RESULTS.write_text("[\n" + ",\n".join(json.dumps(one._asdict()) for one in comparisons) + "\n]\n")
        rewrite(NOTES, tables.summary(comparisons), "planning")
        rewrite(NOTES, tables.exceptions(comparisons), "exceptions")


if __name__ == "__main__":
    main()
