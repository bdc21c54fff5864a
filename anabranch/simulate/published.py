"""Comparison of our models with the results published for Decoupled DiLoCo (arXiv 2604.21428).

Goodput comes from `failures.py`, bandwidth from closed forms: their constants reproduce the published values and are
fitted to them. The two tables of uneven fleets are simulated with the decision core: machines of different speeds,
and temporary machines.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from anabranch.orchestrator.core.status.goodput import goodput
from anabranch.simulate.failures import Failures, TimeShares, elastic, rigid, together
from anabranch.simulate.fleet import TOKENS, SimulatedMachine, play
from anabranch.simulate.world import World
from anabranch.spec import RunSpec, parse_spec

CHIPS = (150_000, 300_000, 600_000, 1_200_000, 2_400_000)
RIGID = 0  # worker count that stands for synchronous training with restarts
GOODPUT: dict[int, tuple[tuple[int, int], ...]] = {
    RIGID: ((72, 72), (57, 57), (38, 38), (27, 27), (18, 18)),
    1: ((88, 88), (80, 81), (69, 69), (58, 59), (40, 42)),
    2: ((94, 100), (88, 97), (80, 96), (70, 90), (54, 80)),
    4: ((96, 100), (93, 100), (89, 99), (82, 99), (73, 99)),
    8: ((98, 100), (96, 100), (94, 100), (88, 100), (80, 99)),
    16: ((99, 100), (98, 100), (96, 100), (93, 100), (86, 99)),
}
"""By worker count: goodput and uptime in per cent, for each of `CHIPS`."""


@dataclass(frozen=True)
class GoodputCell:
    """Our simulated goodput and uptime for one fleet beside the published ones, in per cent."""

    learners: int
    elastic: bool
    chips: int
    goodput: float
    goodput_published: int
    uptime: float
    uptime_published: int


def goodput_table(failures: Failures | None = None, seed: int = 0) -> dict[str, Any]:
    """Every cell, and how far off they are."""
    failures = failures or Failures()
    sizes = sorted({chips / learners for chips in CHIPS for learners in GOODPUT if learners})
    alone = dict(zip(sizes, elastic(sizes, failures, seed=seed), strict=True))

    def of(learners: int, chips: int) -> TimeShares:
        if learners:
            return together(alone[chips / learners], learners)
        return rigid(chips, failures)

    cells = [
        GoodputCell(
            max(1, learners),
            learners != RIGID,
            chips,
            100 * of(learners, chips).goodput,
            goodput,
            100 * of(learners, chips).uptime,
            uptime,
        )
        for learners, row in GOODPUT.items()
        for chips, (goodput, uptime) in zip(CHIPS, row, strict=True)
    ]
    off = [abs(cell.goodput - cell.goodput_published) for cell in cells]
    off_uptime = [abs(cell.uptime - cell.uptime_published) for cell in cells]
    return {
        "table": "published",
        "seed": seed,
        "failures": asdict(failures),
        "cells": [asdict(cell) for cell in cells],
        "mean_abs_error_goodput": sum(off) / len(off),
        "max_abs_error_goodput": max(off),
        "mean_abs_error_uptime": sum(off_uptime) / len(off_uptime),
    }


# --- bandwidth ------------------------------------------------------------------------------------------------

UTILIZATION = (50, 75, 90, 95, 99)  # per cent of the time that is spent computing
PARAMETERS = 5e9
LAYERS = 36  # the backward pass of all but one hides what data-parallel sends
HIDDEN_STEPS = 36  # Decoupled training hides the transfers of this many steps …
PERIOD_STEPS = 100  # … in each period of this many.

WAYS = {"data-parallel": 16, "decoupled": 16, "decoupled, int4": 4}
"""Bits per parameter on the wire."""

BANDWIDTH: dict[tuple[float, int], dict[str, tuple[float, ...]]] = {
    (1, 2): {
        "data-parallel": (49, 81, 104, 113, 195),
        "decoupled": (0.58, 1.2, 1.7, 1.9, 2.2),
        "decoupled, int4": (0.15, 0.29, 0.43, 0.49, 0.53),
    },
    (5, 2): {
        "data-parallel": (9.5, 16, 21, 23, 49),
        "decoupled": (0.12, 0.23, 0.34, 0.39, 0.43),
        "decoupled, int4": (0.03, 0.06, 0.08, 0.10, 0.11),
    },
    (1, 8): {
        "data-parallel": (85, 140, 183, 198, 391),
        "decoupled": (1.0, 2.0, 3.0, 3.3, 3.8),
        "decoupled, int4": (0.26, 0.51, 0.75, 0.84, 0.94),
    },
    (5, 8): {
        "data-parallel": (17, 28, 37, 40, 49),
        "decoupled": (0.21, 0.40, 0.59, 0.68, 0.75),
        "decoupled, int4": (0.05, 0.10, 0.15, 0.17, 0.19),
    },
}
"""By seconds per step and data centres: Gbit/s between them for each of `UTILIZATION`."""


def bandwidth_gbit(way: str, utilization: float, step_s: float, sites: int, parameters: float = PARAMETERS) -> float:
    """Gbit/s that a site needs to spend the share `utilization` of its time computing.

    With c = 2(D−1)/D · bits / (bandwidth · step) a step takes max(1/3 + 2/3/36 + c, 1 + c/36) of its time alone in
    data-parallel training, and 1 + max(0, c − 36)/100 in decoupled.
    """
    extra = 1 / utilization
    if way == "data-parallel":
        sending = min(extra - 1 / 3 - 2 / 3 / LAYERS, (extra - 1) * LAYERS)
    else:
        sending = HIDDEN_STEPS + PERIOD_STEPS * (extra - 1)
    return 2 * (sites - 1) / sites * parameters * WAYS[way] / (sending * step_s) / 1e9


def bandwidth_table() -> dict[str, Any]:
    """Every value beside the published one."""
    cells = list(_bandwidth_cells())
    compared = [abs(cell["error"]) for cell in cells if cell["error"] is not None]
    return {"table": "bandwidth", "cells": cells, "max_abs_error": max(compared)}


def _bandwidth_cells() -> Iterator[dict[str, Any]]:
    for (step_s, sites), rows in BANDWIDTH.items():
        for way, values in rows.items():
            for percent, published in zip(UTILIZATION, values, strict=True):
                ours = bandwidth_gbit(way, percent / 100, step_s, sites)
                yield {
                    "step_s": step_s,
                    "sites": sites,
                    "way": way,
                    "utilization": percent,
                    "gbit_s": ours,
                    "gbit_s_published": published,
                    "error": _error(ours, published, way, percent),
                }


def _error(ours: float, published: float, way: str, percent: int) -> float | None:
    """Relative; None where the published value tells nothing."""
    if way == "data-parallel" and percent == 99:
        return None  # that column does not scale from row to row: 195 and 49 for steps of 1 and 5 s, 391 and 49
    if float(f"{ours:.{_decimals(published)}f}") == published:
        return 0.0
    return ours / published - 1


def _decimals(published: float) -> int:
    """Count printed decimals: 0.08 may stand for anything from 0.075 to 0.085."""
    return len(str(published).partition(".")[2])


LEARNERS = 8
SLOWEST = 0.82  # speed of the slowest worker, relative to the fastest
SPREAD = 0.10  # relative standard deviation of a step's time
STEPS = 600.0  # steps of the fastest worker
JOIN = 0.2  # delay between joins, because concurrent model downloads are limited
QUORUMS: dict[str, tuple[dict[str, Any], int]] = {
    "K = 8": ({"quorum": "all"}, 84),
    "K = 1": ({"quorum": 1, "grace_factor": 0.0}, 100),
    "K = 1, grace": ({"quorum": 1}, 100),
}
"""Settings of `rounds`, and the published figure in per cent: how fast the model advances."""

MORE = {0.25: 0.90, 0.50: 0.83, 1.0: 0.75, 3.0: 0.62}
"""The published relative training time, by the share of extra workers present for half of the work."""


def _spec(steps: int, **rounds: Any) -> RunSpec:
    return parse_spec(
        {
            "rounds": {"fragments": steps, "inner_steps": steps, **rounds},
            "workers": {"heartbeat_s": 1000.0},  # no heartbeat timeouts
        }
    )


def uneven_speeds(seed: int = 0) -> dict[str, Any]:
    """The slowest 18 % behind, steps that scatter by a tenth: rounds per step of the fastest, as a share of H/P."""
    slowness = [1 + (1 / SLOWEST - 1) * number / (LEARNERS - 1) for number in range(LEARNERS)]
    machines = [SimulatedMachine(f"w{number}", step_s, SPREAD) for number, step_s in enumerate(slowness)]
    cells = [_cell(way, rounds, published, machines, seed) for way, (rounds, published) in QUORUMS.items()]
    return {"table": "heterogeneous", "seed": seed, "learners": LEARNERS, "cells": cells}


def _cell(
    way: str, rounds: Mapping[str, Any], published: int, machines: Sequence[SimulatedMachine], seed: int
) -> dict[str, Any]:
    merges: list[float] = []
    world = play(_spec(24, **rounds), machines, STEPS, seed, lambda world: merges.append(world.now))
    return {
        "way": way,
        "pace": 100 * len(merges) / STEPS,
        "pace_published": published,
        "goodput": 100 * (goodput(world.state) or 0.0),
        "merged_share": 100 * world.merged_share,
    }


def scavenged(seed: int = 0) -> dict[str, Any]:
    """Measure the relative training time with extra workers during the first half of the work."""
    alone = _time_to(STEPS, 0.0, seed)
    cells = [
        {"more": 100 * more, "time": _time_to(STEPS, more, seed) / alone, "time_published": published}
        for more, published in MORE.items()
    ]
    return {"table": "scavenging", "seed": seed, "learners": LEARNERS, "cells": cells}


def _time_to(steps: float, more: float, seed: int) -> float:
    """Return the time needed to merge `steps` steps of all `LEARNERS`."""
    wanted = steps * LEARNERS * TOKENS
    until = steps / 2 / (1 + more)
    extra = range(LEARNERS, round((1 + more) * LEARNERS))
    machines = [SimulatedMachine(f"w{number}", 1.0, SPREAD, joins_at=JOIN * number) for number in range(LEARNERS)]
    machines += [SimulatedMachine(f"w{n}", 1.0, SPREAD, joins_at=JOIN * n, leaves_at=until) for n in extra]
    reached: list[float] = []

    def look(world: World) -> None:
        if world.state.tokens >= wanted:
            reached.append(world.now)

    play(_spec(8, quorum=1), machines, 1.2 * steps, seed, look)
    return reached[0]
