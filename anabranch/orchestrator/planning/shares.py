"""Divides the work among a group of workers, so that all of them reach the next pause at the same time."""

from __future__ import annotations

import heapq
import math
from collections.abc import Mapping

from anabranch.orchestrator.planning.situation import NEGLIGIBLE, TrainingProfile, WorkerProfile

MOST_TURNS = 24  # The fastest worker has at most so many turns in a cycle.
MAX_STRIDE_RATIO = 4.0  # No worker's steps are more than so many times as long as the fastest one's.
MAX_LEAD_SHARE = 0.05  # of the job. If a worker dies while it trails the others, its turns in between are lost.

Group = Mapping[int, WorkerProfile]


def parts(items: int, group: Group) -> dict[int, int]:
    """Predict how the core rounds a trainer's parts (`core/job/division.py`)."""
    speed = sum(1 / worker.batch_s for worker in group.values())
    sizes = {}
    for number, worker in group.items():
        grains = round(items / worker.batch_s / speed / worker.grain)
        sizes[number] = min(worker.most, max(worker.least, grains * worker.grain))
    return sizes


def slices(batch: int, group: Group) -> dict[int, int]:
    """Begin with the smallest slices, and give each further grain to the worker that would finish it first."""
    sizes = {number: worker.least for number, worker in group.items()}
    left = batch - sum(sizes.values())
    resolution = NEGLIGIBLE * batch / len(group)
    grains = {number: worker.grain * math.ceil(resolution / worker.grain) for number, worker in group.items()}
    offers = [(group[number].seconds(size + grains[number], batch), number) for number, size in sizes.items()]
    heapq.heapify(offers)
    while left:
        _, number = offers[0]
        added = min(left, grains[number])
        sizes[number] += added
        left -= added
        heapq.heapreplace(offers, (group[number].seconds(sizes[number] + grains[number], batch), number))
    return sizes


def turn_s(worker: WorkerProfile, share: float) -> float:
    """Return the mean time in which a worker advances by one batch, if it trains this share of them."""
    share = min(1.0, share)
    return share * worker.batch_s + (1 - share) * (worker.repeat_s or 0.0)


def longest_lead(job: TrainingProfile) -> float:
    """Return the batches by which workers may run ahead of one that still evaluates."""
    if not job.can_run_ahead:
        return 0.0
    return min(job.pause_batches / 2, MAX_LEAD_SHARE * job.steps * job.accumulation)


def delays_s(job: TrainingProfile, group: Group, passes: float) -> dict[int, float]:
    """Return what an evaluation costs each worker. One that has used up its lead waits for the slowest."""
    batch_s = passes / sum(1 / worker.batch_s for worker in group.values())
    least_s = max(worker.evaluation_s for worker in group.values()) - longest_lead(job) * batch_s
    return {number: max(least_s, worker.evaluation_s) for number, worker in group.items()}


def turns(job: TrainingProfile, group: Group, passes: float) -> dict[int, int]:
    """Return each worker's batches of a cycle. With the turns 2 and 1, the first trains two of every three.

    Of the cycles that are nearly the fastest, the shortest is chosen.
    """
    delays = delays_s(job, group, passes)
    fixed_s = {number: delay_s / max(1, job.pause_batches) for number, delay_s in delays.items()}
    ideal = _balanced(group, fixed_s, passes)
    largest = max(ideal.values())
    smallest = min(largest, 1 / job.accumulation) / MAX_STRIDE_RATIO if job.allows_spares else 0.0
    cycles = []
    for most in range(1, MOST_TURNS + 1):
        fewest = max(1, math.ceil(most * smallest / largest))
        counts = {number: max(fewest, round(most * share / largest)) for number, share in ideal.items()}
        per_turn = passes / sum(counts.values())
        seconds = max(fixed_s[number] + turn_s(group[number], count * per_turn) for number, count in counts.items())
        cycles.append((seconds, counts))
    least_s = min(seconds for seconds, _ in cycles)
    return next(counts for seconds, counts in cycles if seconds <= (1 + NEGLIGIBLE) * least_s)


def _balanced(group: Group, fixed_s: Mapping[int, float], passes: float) -> dict[int, float]:
    """Solve for the shares at which all workers need the same time. That of a useless worker is negative."""
    speeds = {}
    idle_s = {}
    for number, worker in group.items():
        repeat_s = min(worker.repeat_s or 0.0, worker.batch_s / 2)  # A smaller difference would be mostly noise.
        speeds[number] = 1 / (passes * (worker.batch_s - repeat_s))
        idle_s[number] = fixed_s[number] + repeat_s
    least_s = min(idle_s.values())
    common_s = (1 + sum(speeds[number] * (idle_s[number] - least_s) for number in group)) / sum(speeds.values())
    return {number: speeds[number] * (common_s - (idle_s[number] - least_s)) for number in group}
