"""Predicts the time of a job in lockstep, and decides whether it keeps that method and with which workers.

Suppose that four workers need 3.5 s for their parts of a step, and local steps would hide their transfers. With an
exchange of 0.4 s, lockstep takes 1.11 times as long, and stays. With 1.7 s, it takes 1.49 times as long, and the job
changes to local steps, unless it has so few steps left that this would save less than half a minute.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass
from functools import cached_property

from anabranch.merge.codecs import encoded_bytes
from anabranch.orchestrator.core.lockstep import deals, division
from anabranch.orchestrator.planning import cost, search
from anabranch.orchestrator.planning.cost import CandidatePlan, PlanCost, PlanForecast
from anabranch.orchestrator.planning.situation import MARGIN, DivisionMode, Situation, WorkerProfile

MAX_SLOWDOWN = 1.25  # The script's own model is worth so many times the time of the best local plan.
MAX_UNDIVIDED_SLOWDOWN = 1.05  # If one worker trains in either case, lockstep only keeps the others up to date.
# The forecast of local steps lacks costs that only they can measure, while that of lockstep has the measured ones.
# No launch with local steps has reached more than 93 % of its workers' summed speed (docs/design/speed.md).
BEST_LOCAL_EFFICIENCY = 0.95
NOTICEABLE_S = 30.0  # A launch needs about so long to start, so a smaller saving is no reason for any change.


@dataclass(frozen=True)
class ExchangeProfile:
    """What a step's exchange depends on, besides the links of a `Situation`, which are those of 4-bit gradients."""

    elements: int  # of a gradient
    grain: int  # of the parts
    overhead_s: float = 0.0  # of the round trips and the host's work
    overhead_workers: int = 1  # with which that was measured
    snapshot_s: float = 0.0  # if that was measured
    leads_s: tuple[float, ...] = ()  # of the fragments that leave during the backward pass, if that was measured


@dataclass(frozen=True)
class LockstepForecast:
    """The predicted time of a step in lockstep, for one set of replicas."""

    parts: dict[int, int]
    seconds: dict[str, float]  # by cause, as in `PlanForecast`

    @cached_property
    def batch_s(self) -> float:
        return sum(self.seconds.values())


def transfer_s(situation: Situation, exchange: ExchangeProfile, parts: dict[int, int]) -> float:
    """Return the time that the links need for a step's gradients and their sum, in the codec that the core picks."""
    update_s = cost.update_s(situation, parts, situation.workers.keys() - parts.keys())
    if len(parts) == 1 or not update_s:
        return 0.0
    bytes_per_s = encoded_bytes("int4", exchange.elements) / update_s
    computation_s = _computation_s(situation, exchange, parts)
    codec = division.choose_codec(exchange.elements, bytes_per_s, computation_s, exchange.leads_s)
    return division.transfer_s(codec, exchange.elements, bytes_per_s, exchange.leads_s)


def _computation_s(situation: Situation, exchange: ExchangeProfile, parts: dict[int, int]) -> float:
    """Return the longest time of a replica for its part of one step."""
    recipe = situation.job.recipe

    def seconds(worker: WorkerProfile, part: int) -> float:
        if not recipe.is_unchanged_loop:  # Even without a part, it may have to run a batch for the script's hooks.
            return worker.seconds(max(part, exchange.grain), recipe.batch)
        if part and exchange.grain < recipe.batch:
            return worker.seconds(part, recipe.batch)
        repeat_s = worker.batch_s if worker.repeat_s is None else worker.repeat_s
        return (part * worker.batch_s + (recipe.step_items - part) * repeat_s) / recipe.batch

    return max(seconds(situation.workers[number], part) for number, part in parts.items())


def forecast(situation: Situation, exchange: ExchangeProfile, group: Collection[int]) -> LockstepForecast:
    """Predict the seconds of each of the script's batches, if exactly these workers are the replicas."""
    job = situation.job
    speeds = {number: 1 / situation.workers[number].batch_s for number in sorted(group)}
    parts = division.divide(job.recipe.step_items, exchange.grain, speeds, {})
    ideal_s = 1 / sum(speeds.values())
    overhead_s = exchange.overhead_s * (1 + len(parts)) / (1 + exchange.overhead_workers)
    nearest_s = min(situation.workers[number].link_s for number in parts)
    snapshot_s = exchange.snapshot_s or nearest_s * deals.SNAPSHOT_BYTES * exchange.elements / _int4_bytes(exchange)
    mode: DivisionMode = "parts"
    if job.recipe.is_unchanged_loop:
        mode = "slices" if exchange.grain < job.recipe.batch else "turns"
    training = CandidatePlan(mode, {number: part for number, part in parts.items() if part})
    seconds = {
        "training": ideal_s,
        "division": _computation_s(situation, exchange, parts) / job.recipe.accumulation - ideal_s,
        "exchange": (transfer_s(situation, exchange, parts) + overhead_s) / job.recipe.accumulation,
        "evaluation": PlanCost(situation, training).forecast(1).seconds["evaluation"],
    }
    snapshots = max(
        sum(seconds.values()) / deals.snapshot_interval_s(snapshot_s),
        1 / (job.pause_batches or job.steps * job.accumulation),
    )
    return LockstepForecast(parts, seconds | {"snapshots": snapshots * snapshot_s})


def _int4_bytes(exchange: ExchangeProfile) -> int:
    return max(1, encoded_bytes("int4", exchange.elements))


def is_worth_a_change(situation: Situation, present_s: float, other_s: float, factor: float) -> bool:
    """Whether a batch takes more than `factor` times the other time, and the rest of the job would show that."""
    job = situation.job
    steps_left = job.steps_left if job.steps_left < math.inf else min(job.steps, job.evident_steps_left)
    batches_left = job.accumulation * steps_left
    return present_s > factor * other_s and batches_left * (present_s - other_s) > NOTICEABLE_S


def best_forecast(
    situation: Situation, exchange: ExchangeProfile, kept: Collection[int] = (), spares: Collection[int] = ()
) -> LockstepForecast:
    """Prefer all workers, since any replica can take over without a loss. Those that are `kept` train in any case.

    The present `spares` return only if they do not slow the steps, however few of those are left.
    """
    everyone = forecast(situation, exchange, situation.workers)
    # An unchanged loop's spare would stand still between two snapshots, and so miss its script's pauses.
    if not situation.job.allows_spares or situation.job.recipe.is_unchanged_loop:
        return everyone
    groups = dict.fromkeys(frozenset([*kept, *group]) for group in search.groups_of(situation))
    best = min((forecast(situation, exchange, group) for group in groups), key=lambda one: one.batch_s)
    is_no_change = everyone.parts.keys() - best.parts.keys() <= set(spares)
    if is_no_change and everyone.batch_s > MARGIN * best.batch_s:
        return best
    return best if is_worth_a_change(situation, everyone.batch_s, best.batch_s, MARGIN) else everyone


def faster_local_plan(situation: Situation, lockstep: LockstepForecast) -> PlanForecast | None:
    """Return the best plan with local steps, if lockstep is too slow beside it."""
    local = search.best_plan(situation)
    if local is None:
        return None
    local_s = local.batch_s
    if len(local.candidate.shares) > 1:
        local_s = max(local_s, local.seconds["training"] / BEST_LOCAL_EFFICIENCY)
    is_undivided = sum(map(bool, lockstep.parts.values())) == 1 < len(lockstep.parts)
    slowdown = MAX_UNDIVIDED_SLOWDOWN if situation.job.against_local_steps and is_undivided else MAX_SLOWDOWN
    return local if is_worth_a_change(situation, lockstep.batch_s, local_s, slowdown) else None
