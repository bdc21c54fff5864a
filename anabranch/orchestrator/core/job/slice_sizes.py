"""Divides a batch into slices that take all workers about the same time. Their sizes add up to the batch.

A worker's time for b items is in proportion to `overhead + b`, since a small batch does not fill a GPU.
"""

from __future__ import annotations

import heapq
from collections.abc import Mapping
from statistics import fmean
from typing import NamedTuple

from anabranch.queue.protocol.messages import Capacity

HARMFUL_FACTOR = 1.1  # A worker that makes each step so much longer gets no slice.
MAX_GRAINS = 1024  # that are dealt out one at a time


class SliceCost(NamedTuple):
    """The slices that one worker can train, and how long they take."""

    least: int
    grain: int
    overhead: float
    item_s: float

    def seconds(self, items: int) -> float:
        return (self.overhead + items) * self.item_s


def costs_of(batch: int, workers: Mapping[int, Capacity]) -> dict[int, SliceCost]:
    """A worker without a measurement counts as average."""
    measured = {}
    for number, worker in workers.items():
        if worker.alone_per_s and worker.pace is not None:
            overhead = worker.pace.overhead
            measured[number] = (overhead, batch / worker.alone_per_s / (overhead + batch))
    usual_overhead = fmean([overhead for overhead, _ in measured.values()] or [0.0])
    usual_item_s = fmean([item_s for _, item_s in measured.values()] or [1.0])
    return {
        number: SliceCost(
            min(batch, worker.least), worker.grain, *measured.get(number, (usual_overhead, usual_item_s))
        )
        for number, worker in workers.items()
    }


def step_s(costs: Mapping[int, SliceCost], sizes: Mapping[int, int]) -> float:
    """Return the time of the slowest slice."""
    return max((costs[number].seconds(size) for number, size in sizes.items()), default=0.0)


def divide(batch: int, costs: Mapping[int, SliceCost], *, keeps_slow: bool = False) -> dict[int, int]:
    """Return the slices of the workers that help. Among equally fast ones, those listed first are preferred."""
    chosen = []
    room = batch
    for number in sorted(costs, key=lambda number: costs[number].seconds(costs[number].least)):
        if costs[number].least <= room:
            chosen.append(number)
            room -= costs[number].least
    sizes = _fill(batch, costs, chosen)
    while len(chosen) > 1 and not keeps_slow:
        chosen.pop()
        without_the_slowest = _fill(batch, costs, chosen)
        if step_s(costs, sizes) <= HARMFUL_FACTOR * step_s(costs, without_the_slowest):
            break
        sizes = without_the_slowest
    return sizes


def _fill(batch: int, costs: Mapping[int, SliceCost], workers: list[int]) -> dict[int, int]:
    """Begin with the smallest slices, and give each further grain to the worker that would finish it first."""
    sizes = {number: costs[number].least for number in sorted(workers)}
    left = batch - sum(sizes.values())
    grains = {number: costs[number].grain * (1 + batch // costs[number].grain // MAX_GRAINS) for number in sizes}
    offers = [(costs[number].seconds(size + grains[number]), number) for number, size in sizes.items()]
    heapq.heapify(offers)
    while left and offers:
        _, number = offers[0]
        added = min(left, grains[number])
        sizes[number] += added
        left -= added
        heapq.heapreplace(offers, (costs[number].seconds(sizes[number] + grains[number]), number))
    return sizes
