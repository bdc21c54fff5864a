"""Gives a trainer's workers fewer and larger steps, where small parts of the batch waste their time.

Suppose that a step takes 100 ms with the whole batch, and 40 ms with a quarter of it. Four workers that divide each
batch then finish 2.5 times sooner. With a whole batch each and a stride of 4, they finish 4 times sooner.

The stride follows the rule of an unchanged loop (`turns.py`). A trainer's length is known, so drift limits it too.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping

from anabranch.orchestrator.core import tuning
from anabranch.orchestrator.core.instructions import NOT_ON_TERMINAL, Instruction, Note, Send
from anabranch.orchestrator.core.job import division, equal_loss, larger_parts, turns
from anabranch.orchestrator.core.state import JobState, State
from anabranch.queue.protocol.messages import Capacity, Setting

MAX_STRIDE = 4  # No trainer was measured with a longer one.
SETTLING_STEPS = 48  # After so many of its steps, a worker's speed is that of its present part.
MIN_GAIN = 1.08  # The parts grow only for this much more speed, and shrink for any.

Fleet = Mapping[int, Capacity]


def are_allowed(state: State, job: JobState, fleet: Fleet) -> bool:
    """A trainer's worker reports a `rate_headroom` only if its script may skip steps."""
    if state.revision < 17 or job.stability is None or job.stability.stride.setbacks or state.spec.job.exact_epochs:
        return False
    are_measured = all(worker.items_per_s > tuning.MIN_ITEMS_PER_S for worker in fleet.values())
    return len(fleet) > 1 and are_measured and all(worker.rate_headroom for worker in fleet.values())


def discount(job: JobState, fleet: Fleet, oversize: float, inner_steps: float) -> float:
    """Return the work that one item may count as, if the workers' parts add up to `oversize` batches."""
    by_noise = turns.normalized_discount(oversize, division.noise(job.recipe.batch, fleet), round(inner_steps))
    by_noise *= turns.rate_headroom(fleet)
    merges = equal_loss.least_merges(_workers(fleet), 1 - tuning.BEGIN_LARGER_PARTS.waste, tuning.CAUTIOUS_DRIFT)
    longest = min(MAX_STRIDE, (job.recipe.steps - job.recipe.start) / max(1.0, merges) / inner_steps)
    return round(min(1.0, by_noise, longest / oversize), 2)


def factor(state: State, job: JobState) -> int:
    """Return how many of the recipe's batches the workers' parts should add up to, for speed or against drift."""
    return max(state.part_growth.factor, larger_parts.factor(job))


def review(state: State, job: JobState, fleet: Fleet) -> Iterator[Instruction]:
    """Move to the next larger or smaller parts, if the job would advance faster with them."""
    growth = state.part_growth
    step = job.done / job.recipe.batch
    # With a fixed H, larger steps would make the merges rarer than the user has asked for.
    if not are_allowed(state, job, fleet) or not state.spec.rounds.adaptive:
        growth.restart([])
        return
    if growth.workers != sorted(fleet):
        growth.restart(sorted(fleet))
    current = factor(state, job)
    if current != growth.measured_factor:
        growth.measured_factor = current
        growth.settled_at = step + SETTLING_STEPS * current
    if step < growth.settled_at or job.stage != "training":
        return
    alone_per_s = sum(max(worker.alone_per_s, worker.items_per_s) for worker in fleet.values())
    growth.efficiencies[current] = sum(worker.items_per_s for worker in fleet.values()) / alone_per_s
    forecast = _Forecast(state, job, fleet, current)
    chosen = forecast.best_factor()
    if chosen == current or (chosen > current and step < growth.retry_at):
        return
    growth.factor = chosen
    if chosen > current:
        why = "small parts waste the workers' time, and the gradients allow longer steps"
    else:
        why = "larger parts save no time at present"
        growth.shrinks += 1
        growth.retry_at = step + SETTLING_STEPS * 2**growth.shrinks
    yield Note(f"the workers' parts now add up to {chosen} times the script's batch, because {why}", "job")
    yield from _keep_sync_period(state, forecast.step_time_ratio(chosen))


def _workers(fleet: Fleet) -> float:
    return equal_loss.equal_workers(list(division.shares(fleet).values()))


class _Forecast:
    """Estimates the job's speed for the factors next to the `current` one."""

    def __init__(self, state: State, job: JobState, fleet: Fleet, current: int) -> None:
        self._state = state
        self._job = job
        self._fleet = fleet
        self._current = current

    def best_factor(self) -> int:
        current = self._current
        larger = min(2 * current, MAX_STRIDE, round(_workers(self._fleet)))
        smaller = max(math.ceil(current / 2), larger_parts.factor(self._job))
        if larger > current and self._speed(larger) > MIN_GAIN * self._speed(current):
            return larger
        if self._speed(smaller) > self._speed(current):
            return smaller
        return current

    def step_time_ratio(self, factor: int) -> float:
        """Return how many times longer a step would take than now."""
        current = self._current
        return self._oversize(factor) / self._oversize(current) * self._efficiency(current) / self._efficiency(factor)

    def _oversize(self, factor: int) -> float:
        batch = self._job.recipe.batch
        return division.oversize(batch, self._fleet, division.divide(batch * factor, self._fleet, {}))

    def _efficiency(self, factor: int) -> float:
        """Each step has a fixed cost, so the lost time follows the number of extra steps for each batch."""
        measured = self._state.part_growth.efficiencies
        if factor in measured:
            return measured[factor]
        whole = self._oversize(len(self._fleet))
        extra_steps = whole / self._oversize(self._current) - 1
        if extra_steps <= 0:
            return measured[self._current]
        loss_per_step = (1 / measured[self._current] - 1) / extra_steps
        return 1 / (1 + loss_per_step * max(0.0, whole / self._oversize(factor) - 1))

    def _speed(self, factor: int) -> float:
        oversize = self._oversize(factor)
        now = self._state.real_inner_steps
        inner_steps = max(min(now, tuning.FAST_LINK_H), now / self.step_time_ratio(factor))
        usual = division.discount(oversize, division.noise(self._job.recipe.batch, self._fleet))
        return self._efficiency(factor) * max(usual, discount(self._job, self._fleet, oversize, inner_steps))


def _keep_sync_period(state: State, step_time_ratio: float) -> Iterator[Instruction]:
    """H rises by itself at once, but would take many sync periods to fall."""
    rounds = state.spec.rounds
    choices = (steps for steps in tuning.H_CHOICES if steps * rounds.in_flight >= rounds.fragments)
    chosen = min(choices, key=lambda steps: abs(steps - rounds.inner_steps / step_time_ratio))
    if chosen >= rounds.inner_steps:
        return
    state.spec = state.spec.paced(chosen)
    state.adapted_at = state.merges
    reason = f"H = {chosen} instead of {rounds.inner_steps}: larger parts take longer"
    yield Send(reason, Setting(key="rounds.inner_steps", value=chosen), "set", hints=NOT_ON_TERMINAL)
