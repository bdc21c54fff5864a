"""The constraint on a plan's quality: workers that merge too rarely drift apart, and end with a worse model.

One machine reaches their loss with about 1 / (1 + drift · √((workers − 1) / merges)) of the job's steps. `workers`
counts equal ones, and `merges` the synchronizations of the whole model. The constants come from small jobs on CPUs
(benchmarks/quality/README.md).
"""

from __future__ import annotations

import math
from collections.abc import Collection

from anabranch.orchestrator.core.job.plan import USUAL_INNER_STEPS

TYPICAL_DRIFT = 0.6  # It decides how short an H is worth its cost.
MERGES_PER_WORKER = 31.4  # With so many for each further worker, a drift of 1.4 still leaves a share of 0.8.
LEAST_MERGES = 50  # With 33, two workers at their full stride have harmed a transformer.
FRAGILE_MAX_H = 12  # Late versions have harmed SGD without BatchNorm from 16 on, and in long jobs too.
FRAGILE_LEAD = 4  # Such a job tolerates this value of H · (gain − 1),
FRAGILE_NOISE = 32  # and more in proportion to a gradient noise above this. The harmed jobs had less.
FREQUENT_MERGES = 32  # Up to this value of H · (workers − 1), a short job keeps its quality too.


def equal_workers(speeds: Collection[float]) -> float:
    """Return the number of equal workers that these resemble. A slow worker has little weight in a merge."""
    return sum(speeds) ** 2 / sum(speed**2 for speed in speeds)


def useful_share(workers: float, merges: float, drift: float = TYPICAL_DRIFT) -> float:
    return 1 / (1 + drift * math.sqrt(max(0.0, workers - 1) / merges))


def longest_stride(workers: float, inner_steps: float, steps: int) -> float:
    """Return the stride that leaves a job of so many steps just enough merges."""
    return steps / inner_steps / max(LEAST_MERGES, MERGES_PER_WORKER * (workers - 1))


def _tolerated_lead(noise: float | None) -> float:
    """Gradients that are nearly all noise hardly react to the last steps, and so hardly to the workers' drift."""
    return FRAGILE_LEAD * max(1.0, (noise or 0.0) / FRAGILE_NOISE)


def fragile_gain(inner_steps: float, noise: float | None) -> float:
    """Return how many times an example may count for one worker, under SGD without a protecting normalization.

    A quarter of the batch shakes that worker's weights as much as four times the rate does, so both have a gain of 4.
    A slow worker has a higher gain and less weight, so the weighted mean is the discount times the number of workers.
    """
    return 1 + _tolerated_lead(noise) / min(inner_steps, FRAGILE_MAX_H)


def rarity(workers: float, inner_steps: float, steps: int) -> float:
    """Return by which factor H exceeds the frequent merges. A very short job needs the usual H, or several merges."""
    longest = max(USUAL_INNER_STEPS, steps / USUAL_INNER_STEPS)
    return max(inner_steps * (workers - 1) / FREQUENT_MERGES, inner_steps / longest)


def excess(workers: float, inner_steps: float, stride: float, steps: int) -> float:
    """Return how many times more often the workers would have to merge. Up to 1, they keep the quality."""
    if workers <= 1:
        return 0.0
    return min(rarity(workers, inner_steps, steps), stride / longest_stride(workers, inner_steps, steps))


def fragile_excess(workers: float, inner_steps: float, gain: float, steps: int, noise: float | None) -> float:
    """Return the `excess` of a fragile job, which a greater length does not help."""
    if workers <= 1:
        return 0.0
    lead = inner_steps * (gain - 1)
    return max(rarity(workers, inner_steps, steps), inner_steps / FRAGILE_MAX_H, lead / _tolerated_lead(noise))
