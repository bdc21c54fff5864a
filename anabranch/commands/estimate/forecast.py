"""Puts measured GPUs on links, and asks the planner for its plan. Nothing here predicts a time by itself."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from anabranch.commands.estimate.profile import ScriptProfile
from anabranch.orchestrator.planning import lockstep, search
from anabranch.orchestrator.planning.cost import PlanForecast
from anabranch.orchestrator.planning.lockstep import ExchangeProfile, LockstepForecast
from anabranch.orchestrator.planning.situation import Situation

ROUND_TRIP_S = 0.02
EXCHANGE_ROUND_TRIPS = 3  # of a step in lockstep
EXCHANGE_S = 0.005  # of its messages, even within one machine,
EXCHANGE_S_PER_ELEMENT = 3e-9  # and of the copies of each gradient and of their sum
MBIT = 0.95 * 1e6 / 8  # in bytes per second, without the headers of TCP and TLS

# Beside the causes of `PlanForecast.seconds`, these can be the largest loss.
INDIVISIBLE = "indivisible"
SLOW_LINKS = "slow links"
RARE_MERGES = "rare merges"


@dataclass(frozen=True)
class PlacedGpu:
    """A measured GPU with the speed of its link, as an input of an estimate."""

    profile: ScriptProfile
    bytes_per_s: float = math.inf  # to the host, unless that runs on its machine


@dataclass(frozen=True)
class FleetForecast:
    """What the planner expects of a set of GPUs: their speed-up, who trains, and what costs the most time."""

    speedup: float  # over the fastest GPU alone
    training: frozenset[int]  # the indices of the GPUs that are no spares
    largest_loss: str
    is_lockstep: bool = False


def on_equal_links(profiles: Sequence[ScriptProfile], mbit: float) -> list[PlacedGpu]:
    """Each GPU has a machine of its own, and the first one runs the host."""
    return [PlacedGpu(profiles[0]), *(PlacedGpu(profile, mbit * MBIT) for profile in profiles[1:])]


def best_informed(profiles: Sequence[ScriptProfile]) -> ScriptProfile:
    return max(profiles, key=lambda profile: (bool(profile.notes.obstacle), profile.measured_steps))


def is_divisible(profile: ScriptProfile) -> bool:
    """Whether the planner has any way to divide this script between two workers."""
    if profile.notes.obstacle and not profile.job.recipe.is_unchanged_loop:
        return False
    pair = Situation(profile.job, dict.fromkeys(range(2), profile.worker))
    return any(search.forecasts(pair, pair.workers))


def predict(gpus: Sequence[PlacedGpu]) -> FleetForecast:
    """Forecast the planner's best plan for these GPUs, compared with the fastest one alone."""
    profiles = [gpu.profile for gpu in gpus]
    fastest = min(range(len(gpus)), key=lambda number: profiles[number].worker.batch_s)
    if not all(map(is_divisible, profiles)):
        return FleetForecast(1.0, frozenset([fastest]), INDIVISIBLE)
    situation = _situation(gpus)
    plan = search.best_plan(situation)
    assert plan is not None
    training = frozenset(plan.candidate.shares)
    batch_s = plan.batch_s
    largest_loss = _largest_loss(situation, plan)
    summed = _in_lockstep(gpus, situation)
    if summed is not None:
        training = frozenset(number for number, part in summed.parts.items() if part)
        batch_s = summed.batch_s
        largest_loss = _largest_cause(summed.seconds)
    alone = situation.workers[fastest]
    alone_s = alone.batch_s + alone.evaluation_s / max(1, situation.job.pause_batches)
    batch_s += (alone_s - batch_s) / situation.job.steps  # The first step is not divided.
    return FleetForecast(alone_s / batch_s, training, largest_loss, is_lockstep=summed is not None)


def _in_lockstep(gpus: Sequence[PlacedGpu], situation: Situation) -> LockstepForecast | None:
    """Return the planner's forecast for lockstep, unless the job would make local steps."""
    script = best_informed([gpu.profile for gpu in gpus])
    if not script.notes.lockstep:
        return None
    round_trip_s = ROUND_TRIP_S if any(gpu.bytes_per_s < math.inf for gpu in gpus) else 0.0
    copies_s = EXCHANGE_S_PER_ELEMENT * script.parameters * (1 + len(gpus))
    overhead_s = EXCHANGE_S + EXCHANGE_ROUND_TRIPS * round_trip_s + copies_s
    exchange = ExchangeProfile(script.parameters, script.notes.grain, overhead_s, len(gpus))
    workers = {  # Their times on the links would count the round trips again.
        number: replace(worker, link_s=script.update_bytes / gpus[number].bytes_per_s)
        for number, worker in situation.workers.items()
    }
    best = lockstep.best_forecast(replace(situation, workers=workers), exchange)
    is_forced = script.notes.method_setting == "lockstep"
    return best if is_forced or lockstep.faster_local_plan(situation, best) is None else None


def _situation(gpus: Sequence[PlacedGpu]) -> Situation:
    """Describe the GPUs and their links as the planner's input."""
    script = best_informed([gpu.profile for gpu in gpus])
    evaluation_batches = script.worker.evaluation_s / script.worker.batch_s  # A slow GPU may not have got that far.
    workers = {}
    for number, gpu in enumerate(gpus):
        worker = gpu.profile.worker
        is_far = gpu.bytes_per_s < math.inf
        workers[number] = replace(
            worker,
            evaluation_s=worker.evaluation_s or evaluation_batches * worker.batch_s,
            link_s=script.update_bytes / gpu.bytes_per_s + script.fragments * ROUND_TRIP_S if is_far else 0.0,
            shares_host_link=is_far,
        )
    host_bytes_per_s = max((gpu.bytes_per_s for gpu in gpus if gpu.bytes_per_s < math.inf), default=math.inf)
    return Situation(script.job, workers, replace(script.network, host_link_s=script.update_bytes / host_bytes_per_s))


def _largest_loss(situation: Situation, plan: PlanForecast) -> str:
    """A plan with spares loses most by whatever keeps those from training."""
    if len(plan.candidate.shares) < len(situation.workers):
        together = min(search.forecasts(situation, situation.workers), key=search.rank, default=None)
        if together is None:
            return INDIVISIBLE
        if together.drift > 1:
            link_s = sum(worker.link_s for worker in situation.workers.values())
            return SLOW_LINKS if link_s > situation.network.merge_s else RARE_MERGES
        plan = together
    return _largest_cause(plan.seconds)


def _largest_cause(seconds: dict[str, float]) -> str:
    return max(sorted(seconds.keys() - {"training"}), key=seconds.__getitem__)
