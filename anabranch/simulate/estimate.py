"""Goodput estimates for a fleet of chips under synchronous, elastic and decoupled training.

The models in `failures.py` and `published.py` are fitted to published results. `plan.py` covers mixed speeds.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

from anabranch.merge.names import Codec
from anabranch.simulate.failures import Failures, TimeShares, elastic, rigid, together
from anabranch.simulate.published import bandwidth_gbit

LEARNERS = (2, 4, 8, 16, 32)
ENOUGH = 0.01  # minimum goodput gain that justifies averaging over more workers
UTILIZATION = 0.95  # compute utilization at which a link is sufficient
RARE = 5.0  # Failures more than this many repair times apart rarely overlap and need no simulation.
STEPS_PER_FAILURE = 50  # The simulation takes longer steps when failures are rare.


@dataclass(frozen=True)
class Fleet:
    """A cluster of identical, permanently available chips, whose goodput is estimated."""

    chips: int
    mtbf_hours: float = 365 * 24.0  # per chip
    slice_chips: int = 8  # chips that fail together
    parameters: float = 1e9
    step_s: float = 5.0
    link_gbit: float = 10.0  # between sites


def estimate(fleet: Fleet, seed: int = 0) -> dict[str, Any]:
    """One row for each way to train, and the one to choose."""
    rows = list(_rows(fleet, seed))
    carried = [row for row in rows[1:] if row["link_is_enough"]] or rows[1:]
    best = max(row["goodput"] for row in carried)
    chosen = next(row for row in carried if row["goodput"] >= best - 100 * ENOUGH)
    return {"fleet": vars(fleet), "seed": seed, "rows": rows, "learners": chosen["learners"], "codec": _codec(fleet)}


def _rows(fleet: Fleet, seed: int) -> Iterator[dict[str, Any]]:
    base = Failures(mtbf_s=3600 * fleet.mtbf_hours)
    yield _row("synchronous", 0, rigid(fleet.chips, replace(base, step_s=fleet.step_s)), fleet)
    for learners in (1, *LEARNERS):
        slices = fleet.chips // learners // fleet.slice_chips
        if slices or learners == 1:  # a few chips are one slice
            alone = _alone(fleet, base, fleet.chips / learners, max(1, slices), seed)
            yield _row("elastic" if learners == 1 else "decoupled", learners, together(alone, learners), fleet)


def _alone(fleet: Fleet, base: Failures, chips: float, slices: int, seed: int) -> TimeShares:
    between_s = base.mtbf_s / chips
    if between_s > RARE * base.return_s:
        blocked = (base.down_s + base.up_s) / between_s
        return TimeShares(1 - blocked - base.return_s / slices / between_s, 1 - blocked)
    failures = replace(
        base, slices=slices, step_s=max(fleet.step_s, min(between_s / STEPS_PER_FAILURE, base.return_s))
    )
    [alone] = elastic([chips], failures, seed=seed)
    return alone


def _row(way: str, learners: int, shares: TimeShares, fleet: Fleet) -> dict[str, Any]:
    means = "decoupled" if learners > 1 else "data-parallel"
    needed = bandwidth_gbit(means, UTILIZATION, fleet.step_s, max(2, learners), fleet.parameters)
    return {
        "way": way,
        "learners": learners,
        "goodput": 100 * shares.goodput,
        "uptime": 100 * shares.uptime,
        "gbit_s": needed,
        "link_is_enough": needed <= fleet.link_gbit,
    }


def _codec(fleet: Fleet) -> Codec:
    """Return the most precise codec for which the link is sufficient."""
    needed = bandwidth_gbit("decoupled", UTILIZATION, fleet.step_s, 2, fleet.parameters)
    if needed <= fleet.link_gbit:
        return "bf16"
    return "int4"
