"""A small model of a job's speed-up at equal loss (docs/design/algorithm.md). Spares, parts and H rest on it.

Workers that merge rarely end at a loss that one machine reaches with a share of the job's steps. That share is about
1 / (1 + drift · √((workers − 1) / merges)), where `merges` counts the synchronizations of the whole model.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from anabranch.orchestrator.core import tuning


def equal_workers(speeds: Sequence[float]) -> float:
    """Return the number of equal workers that these resemble. A slow worker has little weight in a merge."""
    return sum(speeds) ** 2 / sum(speed**2 for speed in speeds)


def useful_share(workers: float, merges: float, drift: float) -> float:
    return 1 / (1 + drift * math.sqrt(max(0.0, workers - 1) / merges))


def least_merges(workers: float, share: float, drift: float) -> float:
    """Return the number of merges that gives this `useful_share`."""
    return (workers - 1) * (drift * share / (1 - share)) ** 2


def best_interval(workers: float, steps: int, cost: float, drift: float) -> float:
    """Return the H with the least sum of drift and cost, if a synchronization costs so many steps."""
    return math.pow(2 * cost / (drift * math.sqrt((workers - 1) / steps)), 2 / 3)


def speedup(alone_s: float, speeds: Sequence[float], period_s: float, link_s: float, drift: float) -> float:
    """Return how many times sooner the workers reach their final loss than the machine that needs `alone_s`.

    `speeds` are relative to that machine. They merge every `period_s`, and an update of the whole model crosses the
    slowest link in `link_s`.
    """
    training_s = alone_s / sum(speeds)
    share = useful_share(equal_workers(speeds), training_s / period_s, drift)
    return alone_s * share / (training_s + tuning.FINAL_TRANSFERS * link_s)
