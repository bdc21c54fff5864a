"""Deals out the whole batches of an unchanged loop in turn, in proportion to the workers' speeds.

A worker's *turns* are its batches in each cycle. With the turns 2 and 1, the first worker trains two batches of every
three. A worker passes through the other batches by repeating its own last one, which takes a little time too.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from statistics import fmean
from typing import NamedTuple

from anabranch.orchestrator.core import tuning
from anabranch.orchestrator.core.job import division, equal_loss
from anabranch.orchestrator.core.job.slice_sizes import HARMFUL_FACTOR
from anabranch.queue.protocol.messages import Capacity, JobRecipe, Response

MOST_TURNS = 12  # The fastest worker has at most so many turns in a cycle.
EQUAL_SPEED = 0.9  # A worker with this share of the highest speed counts as equally fast.
MAX_STRIDE_RATIO = 4.0  # A worker whose steps would be so many times longer than the fastest one's gets no turns.


class TurnCost(NamedTuple):
    """The seconds that one worker needs to train a batch, and to pass through another worker's."""

    train_s: float
    repeat_s: float


def costs_of(batch: int, workers: Mapping[int, Capacity]) -> dict[int, TurnCost]:
    """Return each worker's cost. A worker without a measurement counts as average."""
    measured = {number: batch / worker.alone_per_s for number, worker in workers.items() if worker.alone_per_s}
    usual_s = fmean(list(measured.values()) or [float(batch)])
    costs = {}
    for number, worker in workers.items():
        repeat_s = worker.pace.repeat_s if worker.pace is not None and number in measured else 0.0
        costs[number] = TurnCost(measured.get(number, usual_s), repeat_s)
    return costs


def deal(costs: Mapping[int, TurnCost], accumulation: int, *, most_workers: int, keeps_slow: bool) -> dict[int, int]:
    """Return the turns of the workers that help. Among equally fast ones, those listed first are preferred."""
    fastest_s = min(cost.train_s for cost in costs.values())
    speeds = {number: fastest_s / cost.train_s for number, cost in costs.items()}
    speeds = {number: 1.0 if speed >= EQUAL_SPEED else speed for number, speed in speeds.items()}
    chosen = sorted(speeds, key=lambda number: -speeds[number])[:most_workers]
    turns = _in_proportion(speeds, chosen)
    while len(chosen) > 1 and not keeps_slow:
        slowest = chosen.pop()
        without_the_slowest = _in_proportion(speeds, chosen)
        is_harmful = batch_s(costs, turns) > HARMFUL_FACTOR * batch_s(costs, without_the_slowest)
        allowed = MAX_STRIDE_RATIO * _stride(turns, chosen[0], accumulation)
        if not is_harmful and _stride(turns, slowest, accumulation) <= allowed:
            break
        turns = without_the_slowest
    return turns


def _in_proportion(speeds: Mapping[int, float], workers: list[int]) -> dict[int, int]:
    turns = {number: max(1, round(MOST_TURNS * speeds[number])) for number in sorted(workers)}
    divisor = math.gcd(*turns.values())
    return {number: count // divisor for number, count in turns.items()}


def _stride(turns: Mapping[int, int], number: int, accumulation: int) -> float:
    """Return the number of the script's steps for each step that this worker trains."""
    return max(1.0, sum(turns.values()) / turns[number] / accumulation)


def longest_stride(turns: Mapping[int, int], accumulation: int) -> float:
    """Return the slowest worker's stride without further batches."""
    return max((_stride(turns, number, accumulation) for number in turns), default=1.0)


def response_in_turns(response: Response, workers: Mapping[int, Capacity], inner_steps: int) -> Response:
    """In a scale-invariant model, the weights limit the steps of SGD as Adam limits its own."""
    if inner_steps > tuning.SCALE_INVARIANT_MAX_H and not _is_damped(workers, inner_steps):
        return response
    # A worker that has just joined has no evidence yet, and must not cancel that of the others.
    if response == "linear" and any(worker.scale_invariant for worker in workers.values()):
        return "normalized"
    return response


def _is_damped(workers: Mapping[int, Capacity], inner_steps: int) -> bool:
    """Whether the workers protect all tensors of such a model, and merge often enough for that to suffice."""
    drift = inner_steps * (len(workers) - 1)
    return drift <= tuning.DAMPED_MAX_DRIFT and all(worker.damps_stride for worker in workers.values())


def passes_of_fleet(
    recipe: JobRecipe, turns: Mapping[int, int], workers: Mapping[int, Capacity], accumulation: int, inner_steps: int
) -> float:
    """Apply `passes` to the workers' reports.

    Once the script has halved its rate, twice the stride makes no longer a step than the job has made before. That
    has harmed SGD, unless all of its tensors are protected.
    """
    noise = division.noise(recipe.batch, workers)
    response = response_in_turns(recipe.response, workers, inner_steps)
    needed = passes(turns, accumulation, noise, inner_steps, response)
    if recipe.response != "normalized" and not _is_damped(workers, inner_steps):
        return needed
    return max(1.0, needed / rate_headroom(workers))


def rate_headroom(workers: Mapping[int, Capacity]) -> float:
    """Return the factor by which a fallen learning rate lengthens the stride."""
    headroom = max(1.0, *(worker.rate_headroom for worker in workers.values()))  # A joiner has missed the peak.
    return min(headroom, tuning.MAX_RATE_HEADROOM)


def normalized_discount(oversize: float, noise: float | None, inner_steps: int) -> float:
    """Return the discount for an optimizer whose steps are bounded."""
    inner_steps = max(inner_steps, tuning.NORMALIZED_STRIDE_H)
    return division.discount(oversize, noise, inner_steps, tuning.NORMALIZED_STRIDE_RISK)


def passes(
    turns: Mapping[int, int], accumulation: int, noise: float | None, inner_steps: int, response: Response = ""
) -> float:
    """Return how many batches the workers train for each of the script's, so that their stride is not too long."""
    oversize = equal_loss.equal_workers(list(turns.values())) / accumulation
    if response == "normalized":
        return 1 / normalized_discount(oversize, noise, inner_steps)
    return 1 / division.discount(oversize, noise, inner_steps, is_fragile=response == "linear")


def batch_s(costs: Mapping[int, TurnCost], turns: Mapping[int, int], passes: float = 1.0) -> float:
    """Return the mean time in which the slowest worker advances by one of the script's batches."""
    cycle = sum(turns.values())
    times = []
    for number, count in turns.items():
        share = min(1.0, passes * count / cycle)
        times.append(share * costs[number].train_s + (1 - share) * costs[number].repeat_s)
    return max(times, default=0.0)
