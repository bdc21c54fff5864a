"""Chooses the workers that divide an unchanged loop, and the way: slices of each batch, or whole batches in turn.

Every pause of the script waits for the slowest link among the workers that train. If that costs more time than a
worker saves, the job is faster without it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from anabranch.orchestrator.core import tuning
from anabranch.orchestrator.core.job import links, slice_sizes, turns
from anabranch.orchestrator.core.state import JobState, State
from anabranch.queue.protocol.messages import SLOW_PAUSE_S, Capacity

MIN_GAIN_OF_TURNS = 1.25  # Slices keep the script's steps, so turns with a longer stride must be so much faster.
MAX_PAUSE_UPDATES = 2.0  # A link explains a wait of at most so many transfers of an update.
NOTABLE_WAIT_SHARE = 0.03  # of the time, from which a link is a reason to do without its worker
MEASURING_STEPS = 128  # of the script, in which the workers measure their gradients' noise
RETURN_HEADROOM = 1.25  # A spare returns only if it would help even with pauses that are longer by this factor.


class LoopDivision(NamedTuple):
    """The workers that train.

    Attributes:
        sizes: Each one's items of a batch.
        turns: Each one's batches of a cycle. It is empty if the batches are sliced, or if one worker trains.
    """

    sizes: dict[int, int]
    turns: dict[int, int]


class LoopCosts:
    """Estimates the time of each division among these workers. Those listed first are preferred."""

    def __init__(
        self, state: State, job: JobState, workers: Mapping[int, Capacity], *, assumed_wait_s: float | None = None
    ) -> None:
        """`assumed_wait_s` replaces the result of `wait_s` for all workers."""
        self._assumed_wait_s = assumed_wait_s
        self._state = state
        self._job = job
        self._workers = workers
        self._slice_costs = slice_sizes.costs_of(job.recipe.batch, workers)
        self._turn_costs = turns.costs_of(job.recipe.batch, workers)
        accumulations = [worker.pace.accumulation if worker.pace else 0 for worker in workers.values()]
        self.can_take_turns = len(workers) > 1 and all(accumulations)
        self._accumulation = max([1, *accumulations])
        # If one link counts, all do. Otherwise one just above the threshold would seem far worse than one just below.
        self._slowest_update_s = links.update_s(state, workers) if state.revision >= 15 else 0.0

    def best(self) -> LoopDivision:
        """Compare all workers with the groups that have the shortest pauses."""
        if self._state.revision < 14 or not self._state.spec.job.spares:
            return self._best_of_all()
        members = self._state.members
        called = [number for number in self._workers if not members[number].distant] or list(self._workers)
        waits_s = {number: self.wait_s(number) for number in called}
        limits_s = sorted(set(waits_s.values()), reverse=True)[-tuning.MAX_FLEET_SIZES_TRIED :]
        groups = [[number for number in called if waits_s[number] <= limit_s] for limit_s in limits_s]
        if called:
            groups.append([min(called, key=lambda number: (self._alone_s(number), waits_s[number]))])
            if self._state.slicing.pace_check.wants_one_worker:
                return self._best_of(groups[-1])
        best = self._best_of(called)
        smaller = (self._best_of(group) for group in groups)
        helpful = [one for one in smaller if self.has_slow_links(best.sizes.keys() - one.sizes.keys(), one)]
        return min([best, *helpful], key=self.batch_s)

    def _alone_s(self, number: int) -> float:
        """Workers of about the same speed count as equal, so that the one with the best link is chosen."""
        fastest_s = min(cost.train_s for cost in self._turn_costs.values())
        return max(fastest_s, turns.EQUAL_SPEED * self._turn_costs[number].train_s)

    def _best_of(self, group: Iterable[int]) -> LoopDivision:
        workers = {number: self._workers[number] for number in group}
        return LoopCosts(self._state, self._job, workers, assumed_wait_s=self._assumed_wait_s)._best_of_all()

    def wait_s(self, number: int) -> float:
        """Return the time for which the pauses wait for this worker's link, for each of the script's batches."""
        if self._assumed_wait_s is not None:
            return self._assumed_wait_s
        pace = self._workers[number].pace
        update_s = links.known_update_s(self._state, number)
        if pace is None or pace.times is None or max(update_s, self._slowest_update_s) < SLOW_PAUSE_S:
            return 0.0
        # The measured wait also has the time for slower workers and for the merge, which this worker does not cause.
        wait_s = min(pace.times.wait_s, MAX_PAUSE_UPDATES * update_s)
        # A measurement just below the threshold must not bring a spare back for a pause that seems free.
        is_very_slow = update_s >= tuning.VERY_SLOW_LINK_S or number in self._state.slicing.slow_linked
        if self._state.revision >= 15 and not pace.times.wait_s and is_very_slow:
            wait_s = update_s  # It has yet to pause, but that cannot take less.
        if number not in self._job.batches:
            wait_s *= RETURN_HEADROOM
        return wait_s / max(1, pace.times.pause_batches)

    def _pauses_s(self, chosen: LoopDivision) -> float:
        """A worker that trains alone evaluates its own weights, and waits for a slow link only at the job's end."""
        if len(chosen.sizes) > 1:
            return max(self.wait_s(number) for number in chosen.sizes)
        update_s = max((links.known_update_s(self._state, number) for number in chosen.sizes), default=0.0)
        if self._state.revision < 15 or update_s < SLOW_PAUSE_S:
            return 0.0
        return tuning.FINAL_TRANSFERS * update_s / self._job.expected_steps

    def has_slow_links(self, others: Iterable[int], kept: LoopDivision) -> bool:
        """Whether these workers' links are a reason to train only on those that are `kept`."""
        kept_s = self._pauses_s(kept)
        for number in others:
            costs_time = self.wait_s(number) - kept_s > NOTABLE_WAIT_SHARE * self.batch_s(kept)
            if costs_time or (self._state.revision >= 14 and self._state.members[number].distant):
                return True
        return False

    def _best_of_all(self) -> LoopDivision:
        batch = self._job.recipe.batch
        keeps_slow = not self._state.spec.job.spares
        sliced = LoopDivision(slice_sizes.divide(batch, self._slice_costs, keeps_slow=keeps_slow), {})
        if not self.can_take_turns:
            return sliced
        # Only a worker that scales its rate can let one step stand for several.
        most_workers = len(self._workers) if self._job.recipe.averaged else self._accumulation
        dealt = turns.deal(self._turn_costs, self._accumulation, most_workers=most_workers, keeps_slow=keeps_slow)
        if len(dealt) < 2:
            return sliced
        in_turn = LoopDivision(dict.fromkeys(dealt, batch), dealt)
        if len(sliced.sizes) == 1:
            return in_turn
        if len(dealt) <= self._accumulation:  # Whole batches keep the script's steps too, and need no new shape.
            needed_gain = 1 / MIN_GAIN_OF_TURNS
        elif self._state.slicing.turns:
            needed_gain = 1.0
        else:
            needed_gain = MIN_GAIN_OF_TURNS
        if self.batch_s(sliced) > needed_gain * self.batch_s(in_turn):
            return in_turn
        return sliced

    def batch_s(self, chosen: LoopDivision) -> float:
        """Return the time in which the job would advance by one batch, with its part of the pauses."""
        wait_s = self._pauses_s(chosen)
        if chosen.turns:
            passes = self.passes(chosen.turns)
            if wait_s and self._has_unmeasured_gradients(chosen):
                passes = min(passes, turns.passes(chosen.turns, self._accumulation, None, 1))
            passes = max(passes, self._passes_after_setback(chosen.turns))
            return wait_s + turns.batch_s(self._turn_costs, chosen.turns, passes)
        return wait_s + slice_sizes.step_s(self._slice_costs, chosen.sizes)

    def least_batch_s(self, chosen: LoopDivision) -> float:
        """Like `batch_s`, if the workers had their full stride."""
        if chosen.turns:
            return self._pauses_s(chosen) + turns.batch_s(self._turn_costs, chosen.turns)
        return self.batch_s(chosen)

    def _has_unmeasured_gradients(self, chosen: LoopDivision) -> bool:
        """Such workers allow no stride yet, so that any pause would seem to cost more than they save."""
        job = self._job
        is_young = job.done / job.recipe.batch < MEASURING_STEPS * self._accumulation
        return self._state.revision >= 15 and (is_young or not chosen.turns.keys() <= job.batches.keys())

    def _passes_after_setback(self, dealt: Mapping[int, int]) -> float:
        """A new job's short stride soon grows, but that after an explosion lasts."""
        stability = self._job.stability
        if stability is None or stability.stride.ceiling is None or self._state.spec.job.exact_epochs:
            return 1.0
        return turns.longest_stride(dealt, self._accumulation) / stability.stride.ceiling

    def passes(self, dealt: Mapping[int, int]) -> float:
        """Return the batches that the workers train for each of the script's, if they take these turns."""
        if not dealt or self._state.spec.job.exact_epochs:
            return 1.0
        training = {number: self._workers[number] for number in dealt}
        inner_steps = self._state.real_inner_steps
        return turns.passes_of_fleet(self._job.recipe, dealt, training, self._accumulation, inner_steps)
