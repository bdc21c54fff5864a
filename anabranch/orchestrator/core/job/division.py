"""Divides a recipe's batch among workers, and discounts the work of a fleet whose batch exceeds it.

Each worker gets a part in proportion to its speed, so all make about the recipe's number of steps. Where the parts
cannot be small enough, the fleet's batch is k times the recipe's. Its step then counts as √k steps: as more if the
gradients are mostly noise, and as fewer if they have too little for a larger batch to remove
(docs/design/algorithm.md).
"""

from __future__ import annotations

from collections.abc import Mapping
from statistics import fmean, median

from anabranch.orchestrator.core import tuning
from anabranch.queue.protocol.messages import Capacity

MIN_NOISE = 1e-6  # Formulas divide by it.


def shares(workers: Mapping[int, Capacity]) -> dict[int, float]:
    """Return each worker's share of the fleet's speed. A worker without a measurement counts as average."""
    usual = fmean([worker.items_per_s for worker in workers.values() if worker.items_per_s] or [1.0])
    speeds = {number: max(tuning.MIN_ITEMS_PER_S, worker.items_per_s or usual) for number, worker in workers.items()}
    total = sum(speeds.values())
    return {number: speed / total for number, speed in speeds.items()}


def divide(batch: int, workers: Mapping[int, Capacity], before: Mapping[int, int]) -> dict[int, int]:
    """Return each worker's items per step."""
    parts = {}
    for number, share in shares(workers).items():
        worker = workers[number]
        ideal = share * batch
        part = before.get(number, 0)
        if not part or part % worker.grain or abs(part - ideal) > tuning.PART_HYSTERESIS_GRAINS * worker.grain:
            part = round(ideal / worker.grain) * worker.grain
        parts[number] = min(worker.most, max(worker.least, part))
    return parts


def oversize(batch: int, workers: Mapping[int, Capacity], parts: Mapping[int, int]) -> float:
    """Return the items that the fleet trains during one step of its fastest worker, in recipe batches."""
    if not workers:
        return 1.0
    number, share = max(shares(workers).items(), key=lambda item: item[1])
    return parts[number] / share / batch


def noise(batch: int, workers: Mapping[int, Capacity]) -> float | None:
    """Return the ratio of noise to signal in the squared gradient of the recipe's batch, if it was measured."""
    measured = [worker.noise for worker in workers.values() if worker.noise]
    if not measured:
        return None
    return median(measured) / batch


def discount(
    oversize: float,
    noise: float | None = None,
    inner_steps: int | None = None,
    risk: float = tuning.STRIDE_RISK,
    *,
    is_fragile: bool = False,
) -> float:
    """Return the work that one item counts as, which is the gain divided by the oversize.

    The gain is at most AdaScale's (Johnson et al. 2020). Without `inner_steps`, it is also at most √k.
    An optimizer such as SGD `is_fragile`, and gains less.
    """
    if oversize <= tuning.TOLERATED_OVERSIZE:
        return 1.0
    worth: float = oversize**-0.5
    if is_fragile:
        worth = min(worth, tuning.FRAGILE_GAIN / oversize)
    if is_fragile and noise is not None:  # A gradient that is half signal may be oscillating at the highest rate.
        noise = max(MIN_NOISE, noise - 1)
    if noise is not None and inner_steps is not None:
        worth += (1 - worth) * _trust_in_long_strides(oversize, noise, inner_steps, risk)
    if noise is not None:
        worth = min(worth, (1 + noise) / (oversize + noise))
    return max(tuning.MIN_DISCOUNT, round(worth, 2))


def _trust_in_long_strides(oversize: float, noise: float, inner_steps: int, risk: float) -> float:
    """Return 1 if a stride of k is harmless, and 0 if the stride must stay at √k.

    A long stride harms in proportion to the signal in the gradients, and more so if the workers merge rarely.
    """
    risk *= (oversize - 1) * inner_steps / noise
    return 1 / (1 + risk**2)
