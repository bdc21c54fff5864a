"""A small model of a job's speed-up at equal loss (docs/speed.md). The choice of spares uses it.

Workers that merge rarely end at a loss that one machine reaches with a share of the job's steps. That share is about
1 / (1 + drift · √((workers − 1) / merges)), where `merges` counts the synchronizations of the whole model.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

FROM_SCRATCH, FINE_TUNING = 1.4, 0.35  # values of `drift`, fitted to a small GPT and to LoRA
END_CYCLES = 2  # After the last step, the updates in transit and then the remaining ones cross the link.


def equal_workers(speeds: Sequence[float]) -> float:
    """Return the number of equal workers that these resemble. A slow worker has little weight in a merge."""
    return sum(speeds) ** 2 / sum(speed**2 for speed in speeds)


def useful_share(workers: float, merges: float, drift: float) -> float:
    return 1 / (1 + drift * math.sqrt(max(0.0, workers - 1) / merges))


def speedup(alone_s: float, speeds: Sequence[float], period_s: float, link_s: float, drift: float) -> float:
    """Return how many times sooner the workers reach their final loss than the machine that needs `alone_s`.

    `speeds` are relative to that machine. They merge every `period_s`, and an update of the whole model crosses the
    slowest link in `link_s`.
    """
    training_s = alone_s / sum(speeds)
    share = useful_share(equal_workers(speeds), training_s / period_s, drift)
    return alone_s * share / (training_s + END_CYCLES * link_s)
