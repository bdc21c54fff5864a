"""Rounds a trainer's parts of the batch. They are in proportion to the speeds, so all workers make as many steps.

Where the parts cannot be small enough, they add up to more than the script's batch, which is their *oversize*.
"""

from __future__ import annotations

from collections.abc import Mapping
from statistics import fmean, median

from anabranch.queue.protocol.messages import Capacity

TOLERATED_OVERSIZE = 1.3  # Rounding alone can cause so much, which needs no further examples.
MIN_DISCOUNT = 0.05  # It keeps a job finite, whatever its workers report.
MIN_ITEMS_PER_S = 1e-9  # A slower worker stands still.
PART_HYSTERESIS_GRAINS = 0.7  # A part changes only if the ideal one differs by more, because speeds are noisy.


def shares(workers: Mapping[int, Capacity]) -> dict[int, float]:
    """Return each worker's share of the fleet's speed. A worker without a measurement counts as average."""
    usual = fmean([worker.items_per_s for worker in workers.values() if worker.items_per_s] or [1.0])
    speeds = {number: max(MIN_ITEMS_PER_S, worker.items_per_s or usual) for number, worker in workers.items()}
    total = sum(speeds.values())
    return {number: speed / total for number, speed in speeds.items()}


def divide(batch: int, workers: Mapping[int, Capacity], before: Mapping[int, int]) -> dict[int, int]:
    """Return each worker's items per step."""
    parts = {}
    for number, share in shares(workers).items():
        worker = workers[number]
        ideal = share * batch
        part = before.get(number, 0)
        if not part or part % worker.grain or abs(part - ideal) > PART_HYSTERESIS_GRAINS * worker.grain:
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
